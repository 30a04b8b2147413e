//! The layers and images of packages, and programs from conda packages.

use std::os::unix::fs::PermissionsExt as _;

use castrum_config::stack::CondaPackage;
use castrum_model::os::Architecture;
use serde_json::{Value, json};

use super::super::{ContainerImage, Layer, bundle, conda_program};
use super::*;

pub(super) fn layer_spec(layer: Value) -> ArtifactSpec {
    serde_json::from_value::<Layer>(layer).unwrap().spec(None, Architecture::Amd64).unwrap()
}

#[tokio::test]
async fn debian_layer_may_need_a_newer_glibc_and_link_into_other_layers() {
    let fixture = TestCache::new();
    let spec = layer_spec(json!({ "deb": { "packages": ["app"], "links": { "bin/sh": "busybox" } } }));
    let members = vec![
        directory("./bin/"),
        TarEntry { mode: 0o4755, ..file("./bin/su", "x") },
        link("./sbin", "usr/sbin"),
        link("./usr/lib/cacerts", "/etc/ssl/cacerts"),
    ];
    let blob = fixture.bundle_debs(&spec, &[("app", members)]).await.unwrap();
    let expected = [
        "0755 usr/",
        "0755 usr/bin/",
        "usr/bin/sh -> ../../bin/busybox",
        "0755 usr/bin/su: x",
        "0755 usr/lib/",
        "usr/lib/cacerts -> ../../etc/ssl/cacerts",
    ];
    assert_eq!(fixture.listing(&blob), expected);
    let program =
        TarEntry { bytes: super::super::elf::tests::minimal_elf("GLIBC_2.38"), ..file("usr/bin/app", "") };
    fixture.bundle_debs(&spec, &[("app", vec![program])]).await.unwrap();
}

#[tokio::test]
async fn conda_layer_is_moved_into_its_directory_below_the_merged_usr() {
    let fixture = TestCache::new();
    let package =
        fixture.add_package("a", &tar_of(&[file("bin/a", "x"), link("bin/b", "a"), file("info/c", "")]));
    let conda =
        json!({ "file": "my-app-1.2-h0.conda", "sha256": package.sha256, "keep": ["bin"], "into": "lib" });
    let spec = layer_spec(json!({ "conda": conda }));
    let locked = spec.archive_package().unwrap();
    assert_eq!((locked.name.as_str(), locked.version.as_str()), ("my-app", "1.2"));
    let blob = bundle(&fixture.cache, &component("app"), &spec, &[locked], &|_| ()).await.unwrap();
    let expected =
        ["0755 usr/", "0755 usr/lib/", "0755 usr/lib/bin/", "0644 usr/lib/bin/a: x", "usr/lib/bin/b -> a"];
    assert_eq!(fixture.listing(&blob), expected);
}

#[tokio::test]
async fn image_archive_has_the_bundles_and_a_layer_with_the_package_list() {
    let fixture = TestCache::new();
    let cache = &fixture.cache;
    let spec = layer_spec(json!({ "deb": { "packages": ["app"] } }));
    let packages = [fixture.add_package("app", &deb_of(&[file("usr/bin/app", "x")]))];
    let layers = [bundle(cache, &component("app"), &spec, &packages, &|_| ()).await.unwrap()];
    let digest = ContainerImage::default()
        .with_layers(Architecture::Amd64, cache, &layers, &packages)
        .unwrap()
        .digest();
    // This time, the layer's diff id comes from the cache.
    let archive = ContainerImage::default()
        .with_layers(Architecture::Amd64, cache, &layers, &packages)
        .unwrap()
        .archive(cache, "a:1")
        .unwrap();
    let files = files_of(File::open(archive).unwrap());
    assert!(fixture.leftovers().is_empty());

    let json = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).unwrap();
    let id = |bytes: &[u8]| format!("sha256:{}", Digest::of(bytes));
    let content = |descriptor: &Value| {
        let bytes =
            files[&format!("blobs/{}", descriptor["digest"].as_str().unwrap().replace(':', "/"))].as_slice();
        assert_eq!((&descriptor["digest"], &descriptor["size"]), (&json!(id(bytes)), &json!(bytes.len())));
        bytes
    };
    let manifest = content(&json(&files["index.json"])["manifests"][0]);
    assert_eq!(Digest::of(manifest), digest);
    let manifest = json(manifest);
    let lower = zstd::decode_all(content(&manifest["layers"][0])).unwrap();
    let top = content(&manifest["layers"][1]);
    assert_eq!(json(content(&manifest["config"]))["rootfs"]["diff_ids"], json!([id(&lower), id(top)]));
    let listed = json(&files_of(top)["usr/share/castrum/packages.json"]);
    assert_eq!(listed, json!([{ "name": "app", "version": "1", "sha256": packages[0].sha256 }]));
}

#[tokio::test]
async fn conda_program_is_extracted_from_the_cached_package_once() {
    let fixture = TestCache::new();
    let sha256 = fixture.add_package("tool", &tar_of(&[file("bin/tool", "x")])).sha256;
    let package = CondaPackage { file: "tool-1-h0.conda".to_owned(), sha256 };
    let program = |path| conda_program(&fixture.cache, Some("file:///nowhere"), &package, path);
    let path = program("bin/tool").await.unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"x");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o755);
    assert!(matches!(program("bin/other").await, Err(ArtifactError::MissingPath { .. })));
    fs::remove_file(fixture.cache.blob_path(&package.sha256)).unwrap();
    assert_eq!(program("bin/tool").await.unwrap(), path);
}

#[test]
fn image_for_two_architectures_is_an_index() {
    let fixture = TestCache::new();
    let mut image = ContainerImage::default();
    for architecture in Architecture::ALL {
        image = image.with_layers(architecture, &fixture.cache, &[], &[]).unwrap();
    }
    let files = files_of(File::open(image.archive(&fixture.cache, "a:1").unwrap()).unwrap());
    let read = |digest: &Value| {
        let path = format!("blobs/{}", digest.as_str().unwrap().replace(':', "/"));
        serde_json::from_slice::<Value>(&files[&path]).unwrap()
    };

    let index = read(&json!(format!("sha256:{}", image.digest())));
    for (position, name) in ["amd64", "arm64"].into_iter().enumerate() {
        let entry = &index["manifests"][position];
        assert_eq!(entry["platform"]["architecture"], name);
        assert_eq!(read(&read(&entry["digest"])["config"]["digest"])["architecture"], name);
    }
}
