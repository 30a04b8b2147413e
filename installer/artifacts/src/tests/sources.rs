//! Conda packages, the blueprint's archives, images and the library check.

use std::io::{Cursor, Write as _};

use castrum_config::blueprint::{SourceOverride, StackConfig};
use castrum_config::stack::{OciImage, Stack};
use castrum_model::os::Architecture;
use serde_json::Value;
use zip::write::{SimpleFileOptions, ZipWriter};

use super::super::{artifact_specs, bundle};
use super::*;

/// The spec of the only component of a stack. `top` holds additional top-level keys.
fn spec_of(source: &str, top: &str, choice: &StackConfig) -> ArtifactSpec {
    let text = format!(
        "apiVersion: castrum.stack/v2\nname: a\nversion: 1.0.0\ndescription: A.\n{top}\ncomponents:\n  \
         app: {{category: storage, description: A., roles: [master], source: {source}}}\n"
    );
    let files = [("stack.yaml".to_owned(), text)].into();
    let mut specs =
        artifact_specs(&Stack::read(&files).unwrap(), &files, choice, "1.0.0", Architecture::Amd64).unwrap();
    specs.remove("app").unwrap()
}

async fn fetch_and_list(fixture: &TestCache, spec: ArtifactSpec) -> Result<Vec<String>, ArtifactError> {
    let app = component("app");
    let packages = Vec::from_iter(spec.archive_package());
    let specs = [(app.clone(), spec)].into();
    let locked = [(app.clone(), packages)].into();
    Mirror::new(None).fetch(&fixture.cache, &specs, &locked, &|_| ()).await?;
    Ok(fixture.listing(&bundle(&fixture.cache, &app, &specs[&app], &locked[&app], &|_| ()).await?))
}

#[tokio::test]
async fn both_conda_formats_are_fetched_from_a_mirror_and_filtered() {
    let tar = tar_of(&[file("bin/other", "y"), file("bin/tool", "x")]);
    let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
    zip.start_file("metadata.json", SimpleFileOptions::default()).unwrap();
    zip.start_file("pkg-tool-1.2-h0.tar.zst", SimpleFileOptions::default()).unwrap();
    zip.write_all(&zstd::encode_all(tar.as_slice(), 1).unwrap()).unwrap();
    let mut bzip2 = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
    bzip2.write_all(&tar).unwrap();
    for (kind, bytes) in [("conda", zip.finish().unwrap().into_inner()), ("tar.bz2", bzip2.finish().unwrap())]
    {
        let fixture = TestCache::new();
        let name = format!("tool-1.2-h0.{kind}");
        let channel = fixture.dir.path();
        fs::create_dir(channel.join("linux-64")).unwrap();
        fs::write(channel.join("linux-64").join(&name), &bytes).unwrap();
        let top =
            format!("packages: {{tool: {{file: {name}, sha256: \"{}\"}}}}", Digest::of(&bytes).as_str());
        let source = "{conda: {package: tool, keep: [bin/tool]}}";
        let mirror =
            StackConfig { channel: Some(format!("file://{}", channel.display())), ..StackConfig::default() };
        let spec = spec_of(source, &top, &mirror);
        assert_eq!(spec.archive_package().unwrap().version, "1.2");
        assert_eq!(
            spec.digest(),
            spec_of(source, &top, &StackConfig::default()).digest(),
            "a mirror changes no pin"
        );
        assert_eq!(fetch_and_list(&fixture, spec).await.unwrap(), ["0755 bin/", "0644 bin/tool: x"]);
    }
}

#[tokio::test]
async fn upstream_archive_replaces_debian_packages_only_if_it_has_every_kept_file() {
    let fixture = TestCache::new();
    let tar = tar_of(&[file("top/README", "r"), file("top/server", "s"), file("top/client", "c")]);
    let path = fixture.dir.path().join("app.tar");
    fs::write(&path, &tar).unwrap();
    let spec = |programs: &[&str]| {
        let archive = SourceOverride {
            url: format!("file://{}", path.display()),
            sha256: Digest::of(&tar),
            version: Some("2.0.1".to_owned()),
            strip: 1,
            files: programs.iter().map(|&name| (format!("usr/bin/{name}"), name.to_owned())).collect(),
        };
        let choice = StackConfig { sources: [("app".to_owned(), archive)].into(), ..StackConfig::default() };
        let source = "{deb: {packages: [app-server], keep: [usr/bin/client, usr/bin/server, usr/lib/x86_64-linux-gnu]}}";
        spec_of(source, "", &choice)
    };
    assert_eq!(spec(&[]).archive_package().unwrap().name, "app-server");
    let listing = fetch_and_list(&fixture, spec(&["client", "server"])).await.unwrap();
    assert_eq!(listing, ["0755 usr/", "0755 usr/bin/", "0644 usr/bin/client: c", "0644 usr/bin/server: s"]);
    let error = fetch_and_list(&fixture, spec(&["server"])).await.unwrap_err().to_string();
    assert_eq!(error, "`app.tar` has nothing at `usr/bin/client`, which the component needs");
}

#[test]
fn blueprint_release_overrides_the_release_of_the_stack() {
    let release = |named: Option<&str>| {
        let choice = StackConfig { release: named.map(str::to_owned), ..StackConfig::default() };
        spec_of("{deb: {packages: [app], release: trixie}}", "", &choice).release
    };
    assert_eq!(release(None).as_deref(), Some("trixie"));
    assert_eq!(release(Some("bookworm")), None);
}

#[tokio::test]
async fn image_is_an_oci_archive_of_the_source_files() {
    let fixture = TestCache::new();
    let source = "{deb: {packages: [box], keep: [usr/bin/box], links: {bin: usr/bin, usr/bin/sh: box}}}";
    let image =
        OciImage { name: "a.test/b:1".into(), entrypoint: vec!["/bin/sh".into()], user: "1:1".into() };
    let spec = ArtifactSpec { image: Some(image), ..spec_of(source, "", &StackConfig::default()) };
    let blob =
        fixture.bundle_debs(&spec, &[("box", vec![directory("./bin/"), file("./bin/box", "x")])]).await;
    let bundle = File::open(fixture.cache.blob_path(&blob.unwrap().digest)).unwrap();
    let files = files_of(files_of(zstd::Decoder::new(bundle).unwrap())["image.tar"].as_slice());
    let json = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).unwrap();
    let content = |descriptor: &Value| {
        let digest = descriptor["digest"].as_str().unwrap().strip_prefix("sha256:").unwrap();
        let bytes = files[&format!("blobs/sha256/{digest}")].as_slice();
        assert_eq!(Digest::of(bytes).as_str(), digest);
        bytes
    };
    let index = json(&files["index.json"]);
    assert_eq!(index["manifests"][0]["annotations"]["io.containerd.image.name"], "a.test/b:1");
    let manifest = json(content(&index["manifests"][0]));
    assert_eq!(json(content(&manifest["config"]))["config"]["Entrypoint"][0], "/bin/sh");
    let layer = files_of(content(&manifest["layers"][0]));
    assert_eq!(layer.keys().collect::<Vec<_>>(), ["bin", "usr/", "usr/bin/", "usr/bin/box", "usr/bin/sh"]);
}

#[tokio::test]
async fn missing_library_is_an_error_unless_the_nodes_provide_libraries() {
    // Debian's `sed` needs glibc, `libacl.so.1` and `libselinux.so.1`.
    let sed = TarEntry { bytes: fs::read("/bin/sed").unwrap(), ..file("usr/bin/sed", "") };
    let bundle = async |provided: &str, libraries: &[&str]| {
        let spec = spec_of("{deb: {packages: [sed]}}", provided, &StackConfig::default());
        let libraries = libraries.iter().map(|name| file(&format!("lib/{name}"), ""));
        TestCache::new().bundle_debs(&spec, &[("sed", libraries.chain([sed.clone()]).collect())]).await
    };
    let error = bundle("provided: [libc6]", &["libacl.so.1"]).await.unwrap_err().to_string();
    assert!(
        error.starts_with("`usr/bin/sed` in package `sed` needs the library `libselinux.so.1`"),
        "{error}"
    );
    bundle("provided: [libc6]", &["libacl.so.1", "libselinux.so.1"]).await.unwrap();
    bundle("provided: [libc6, libselinux1]", &["libacl.so.1"]).await.unwrap();
}
