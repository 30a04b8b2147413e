//! Tests resolving and fetching against a signed archive on a loopback HTTP server.

use std::assert_matches;
use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::process::Command;

use super::super::{ListFreshness, bundle};
use super::*;

/// A package's name, version and extra control paragraph lines.
type Entry = (&'static str, &'static str, &'static str);

const MAIN: [Entry; 5] = [
    ("app", "1.9+b1", "Depends: full | light, base, shell\n"),
    ("base", "1", ""),
    ("full", "1", ""),
    ("light", "1", ""),
    ("tiny-shell", "1", "Provides: shell\n"),
];

struct TestMirror {
    dir: TempDir,
    url: String,
}

impl TestMirror {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/debian", listener.local_addr().unwrap());
        let root = dir.path().to_owned();
        std::thread::spawn(move || serve(&listener, &root));
        let mirror = Self { dir, url };
        mirror.gpg(&["--passphrase", "", "--quick-generate-key", "test", "ed25519", "sign", "never"]);
        mirror.publish("bookworm", &MAIN);
        mirror.publish("bookworm-updates", &[]);
        mirror.publish("bookworm-security", &[]);
        mirror
    }

    /// The agent that gpg starts exits when its directory is removed.
    fn gpg(&self, args: &[&str]) -> Vec<u8> {
        let mut command = Command::new("gpg");
        command.current_dir(self.dir.path()).arg("--homedir").arg(self.dir.path()).arg("--batch");
        let output = command.args(args).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }

    fn client(&self, pins: &str) -> Mirror {
        Mirror::with_data(Some(&self.url), &self.gpg(&["--export"]), pins)
    }

    fn write(&self, path: &str, bytes: &[u8]) {
        let path = self.dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }

    fn sign(&self, text: &str) -> Vec<u8> {
        self.write("Release", text.as_bytes());
        self.gpg(&["--output", "-", "--clearsign", "Release"])
    }

    /// Replaces the packages of `suite`, and deletes their old files.
    fn publish(&self, suite: &str, entries: &[Entry]) {
        let (archive, pool) = if suite.ends_with("-security") {
            ("debian-security", format!("pool/updates/{suite}"))
        } else {
            ("debian", format!("pool/{suite}"))
        };
        drop(fs::remove_dir_all(self.dir.path().join(archive).join(&pool)));
        let mut list = String::new();
        for (name, version, more) in entries {
            let bytes = deb_of(&[file(&format!("usr/bin/{name}"), version)]);
            let path = format!("{pool}/{name}_{version}.deb");
            let digest = Digest::of(&bytes);
            let size = bytes.len();
            self.write(&format!("{archive}/{path}"), &bytes);
            let head = format!("Package: {name}\nVersion: {version}\nArchitecture: all\n{more}");
            write!(list, "{head}Filename: {path}\nSize: {size}\nSHA256: {digest}\n\n").unwrap();
        }
        let list = liblzma::encode_all(list.as_bytes(), 1).unwrap();
        let path = "main/binary-amd64/Packages.xz";
        let release = format!(
            "Codename: {suite}\nValid-Until: Fri, 01 Jan 2100 00:00:00 UTC\nSHA256:\n {} {} {path}\n",
            Digest::of(&list),
            list.len()
        );
        self.write(&format!("{archive}/dists/{suite}/{path}"), &list);
        self.write(&format!("{archive}/dists/{suite}/InRelease"), &self.sign(&release));
    }
}

/// Serves the files in `root`. The first request fails with a transient error.
fn serve(listener: &TcpListener, root: &Path) {
    for (number, mut stream) in listener.incoming().flatten().enumerate() {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let Some(path) = head.first().and_then(|line| line.split(' ').nth(1)) else { continue };
        let (status, body) = match fs::read(root.join(path[1..].replace("%2B", "+"))) {
            _ if number == 0 => (503, Vec::new()),
            Ok(body) => (200, body),
            Err(_) => (404, Vec::new()),
        };
        let head =
            format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", body.len());
        drop(stream.write_all(&[head.as_bytes(), &body].concat()));
    }
}

async fn resolve(
    client: &Mirror,
    fixture: &TestCache,
    spec: &ArtifactSpec,
    lists: ListFreshness,
) -> Result<Vec<LockedPackage>, ArtifactError> {
    let specs = [(component("app"), spec.clone())].into();
    Ok(client.resolve(&fixture.cache, &specs, lists).await?.remove("app").unwrap())
}

async fn fetch(
    client: &Mirror,
    fixture: &TestCache,
    packages: &[LockedPackage],
) -> Result<(), ArtifactError> {
    let locked = [(component("app"), packages.to_vec())].into();
    client.fetch(&fixture.cache, &BTreeMap::new(), &locked, &|_| ()).await
}

fn describe(packages: &[LockedPackage]) -> Vec<String> {
    packages.iter().map(|package| format!("{} {}", package.name, package.version)).collect()
}

#[tokio::test]
async fn newest_versions_of_all_suites_become_a_bundle() {
    let mirror = TestMirror::new();
    let fixture = TestCache::new();
    let spec = deb_spec(&["app", "light"], &["base"]);
    mirror.publish("bookworm-security", &[("app", "1.10", MAIN[0].2), ("light", "1~rc1", "")]);
    let client = mirror.client("");
    let packages = resolve(&client, &fixture, &spec, ListFreshness::Cached).await.unwrap();
    assert_eq!(describe(&packages), ["app 1.10", "light 1", "tiny-shell 1"]);
    fetch(&client, &fixture, &packages).await.unwrap();
    let blob = bundle(&fixture.cache, &component("app"), &spec, &packages, &|_| ()).await.unwrap();
    assert!(fixture.listing(&blob).contains(&"0644 usr/bin/app: 1.10".to_owned()));
    assert!(fixture.leftovers().is_empty());

    let exact = resolve(&client, &fixture, &deb_spec(&["light=1~rc1"], &[]), ListFreshness::Cached).await;
    assert_eq!(describe(&exact.unwrap()), ["light 1~rc1"]);
    let unknown = resolve(&client, &fixture, &deb_spec(&["nosuch"], &[]), ListFreshness::Cached).await;
    assert_matches!(unknown, Err(ArtifactError::NotInMirror { .. }));
}

#[tokio::test]
async fn packages_come_from_the_selected_release_and_its_cached_lists() {
    let mirror = TestMirror::new();
    for suite in ["trixie", "trixie-updates", "trixie-security"] {
        mirror.publish(suite, &[("base", "2", ""), ("more", "2", "")]);
    }
    let mut spec = ArtifactSpec { release: Some("trixie".to_owned()), ..deb_spec(&["base"], &[]) };
    let ResolvedSource::Deb(deb) = &mut spec.source else { unreachable!() };
    deb.also.insert("trixie".to_owned(), names(&["more"]));
    let client = mirror.client("");
    let fixture = TestCache::new();
    let pinned = async |lists| describe(&resolve(&client, &fixture, &spec, lists).await.unwrap());

    assert_eq!(pinned(ListFreshness::Cached).await, ["base 2", "more 2"]);
    mirror.publish("trixie", &[("base", "3", "")]);
    assert_eq!(pinned(ListFreshness::Cached).await, ["base 2", "more 2"]);
    assert_eq!(pinned(ListFreshness::Fresh).await, ["base 3", "more 2"]);
}

#[tokio::test]
async fn layer_has_all_dependencies_except_those_that_it_excludes() {
    let mirror = TestMirror::new();
    for (without, count) in [(vec![], 4), (vec!["base"], 3)] {
        let spec =
            images::layer_spec(serde_json::json!({ "deb": { "packages": ["app"], "without": without } }));
        let packages = resolve(&mirror.client(""), &TestCache::new(), &spec, ListFreshness::Cached).await;
        assert_eq!(packages.unwrap().len(), count, "{without:?}");
    }
}

#[tokio::test]
async fn shipped_pins_need_no_package_lists_and_can_be_refreshed() {
    let mirror = TestMirror::new();
    let spec = deb_spec(&["app"], &["base"]);
    let pins =
        mirror.client("").generate_pins(&TestCache::new().cache, std::slice::from_ref(&spec)).await.unwrap();
    let client = mirror.client(&pins);
    let fixture = TestCache::new();
    assert!(client.pins_cover(&deb_spec(&["app"], &[])) && !client.pins_cover(&deb_spec(&["light"], &[])));
    fs::remove_dir_all(mirror.dir.path().join("debian/dists/bookworm")).unwrap();
    let packages = resolve(&client, &fixture, &spec, ListFreshness::Cached).await.unwrap();
    assert_eq!(describe(&packages), ["app 1.9+b1", "full 1", "tiny-shell 1"]);
    fetch(&client, &fixture, &packages).await.unwrap();

    mirror.publish("bookworm", &[("app", "2", "")]);
    let error = fetch(&client, &TestCache::new(), &packages[..1]).await.unwrap_err();
    assert_eq!(error.to_string(), "pinned package `app` 1.9+b1 is no longer in the archive");
    assert!(error.hint().unwrap().contains("`castrum upgrade`"));
    let specs = [(component("app"), spec.clone())].into();
    let first = client.resolve_and_fetch(&TestCache::new().cache, &specs, &|_| ()).await.unwrap();
    assert_eq!(describe(&first["app"]), ["app 2"]);
    for lists in [ListFreshness::Fresh, ListFreshness::Cached] {
        assert_eq!(describe(&resolve(&client, &fixture, &spec, lists).await.unwrap()), ["app 2"]);
    }
}

#[tokio::test]
async fn pinned_file_is_found_after_it_moved_and_must_keep_its_digest() {
    let mirror = TestMirror::new();
    let client = mirror.client("");
    let spec = deb_spec(&["base"], &[]);
    let package = resolve(&client, &TestCache::new(), &spec, ListFreshness::Cached).await.unwrap().remove(0);
    for path in [None, Some("pool/updates/base_1.deb".to_owned())] {
        let fixture = TestCache::new();
        fetch(&client, &fixture, &[LockedPackage { path, ..package.clone() }]).await.unwrap();
        assert!(fixture.cache.blob(&package.sha256).is_some());
    }
    mirror.write("debian/pool/bookworm/base_1.deb", b"other");
    let error = fetch(&client, &TestCache::new(), &[package]).await.unwrap_err();
    assert_matches!(error, ArtifactError::WrongDigest { .. });
}

#[tokio::test]
async fn package_lists_must_be_signed_current_and_unmodified() {
    let mirror = TestMirror::new();
    let spec = deb_spec(&["base"], &[]);
    let failure = async |client: Mirror| {
        resolve(&client, &TestCache::new(), &spec, ListFreshness::Fresh).await.unwrap_err().to_string()
    };
    assert!(failure(Mirror::new(Some(&mirror.url))).await.contains("no valid signature"));
    mirror.write("debian/dists/bookworm/main/binary-amd64/Packages.xz", b"other");
    assert!(failure(mirror.client("")).await.contains("checksum mismatch"));
    let modified = String::from_utf8(mirror.sign("Codename: sid\n")).unwrap().replace(": sid", ": bookworm");
    for (release, expected) in [
        (b"Codename: bookworm\n".to_vec(), "is not signed"),
        (modified.into_bytes(), "no valid signature"),
        (mirror.sign("Codename: sid\n"), "another suite"),
        (mirror.sign("Codename: bookworm\nValid-Until: Sat, 01 Jan 2000 00:00:00 UTC\n"), "has expired"),
    ] {
        mirror.write("debian/dists/bookworm/InRelease", &release);
        let error = failure(mirror.client("")).await;
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn accepting_expired_lists_still_needs_a_signature() {
    let mirror = TestMirror::new();
    let expired = fs::read_to_string(mirror.dir.path().join("Release"))
        .unwrap()
        .replace("Fri, 01 Jan 2100", "Sat, 01 Jan 2000");
    let mut client = mirror.client("");
    client.accepts_expired = true;
    for (release, is_accepted) in [(mirror.sign(&expired), true), (expired.into_bytes(), false)] {
        mirror.write("debian-security/dists/bookworm-security/InRelease", &release);
        let resolved =
            resolve(&client, &TestCache::new(), &deb_spec(&["base"], &[]), ListFreshness::Fresh).await;
        assert_eq!(resolved.is_ok(), is_accepted, "{resolved:?}");
    }
}

#[tokio::test]
#[ignore = "make test-sources"]
async fn real_mirror_supplies_each_release() {
    let client = Mirror::new(None);
    let fixture = TestCache::new();
    for release in [None, Some("trixie".to_owned())] {
        let spec = ArtifactSpec { release, ..deb_spec(&["busybox-static"], &[]) };
        let packages = resolve(&client, &fixture, &spec, ListFreshness::Fresh).await.unwrap();
        fetch(&client, &fixture, &packages).await.unwrap();
        let blob = bundle(&fixture.cache, &component("app"), &spec, &packages, &|_| ()).await.unwrap();
        let program = fixture.cache.program(&blob.digest, "usr/bin/busybox").unwrap();
        assert_eq!(Command::new(program).args(["echo", "ran"]).output().unwrap().stdout, b"ran\n");
    }
}
