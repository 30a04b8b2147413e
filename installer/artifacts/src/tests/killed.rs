//! Tests bundling that is interrupted by a dropped future or by SIGKILL.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, thread};

use super::super::{bundle, bundle_all};
use super::*;

const CHILD: &str = "CASTRUM_TEST_KILLED_IN";

/// Returns the spec of an incompressible 48 MiB tarball.
fn large_tarball_spec(dir: &Path) -> BTreeMap<ComponentName, ArtifactSpec> {
    let path = dir.join("large.tar");
    if !path.exists() {
        let mut state = 1_u64;
        let mut next = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            state.to_be_bytes()[0]
        };
        let bytes = (0..48 << 20).map(|_| next()).collect();
        fs::write(&path, tar_of(&[TarEntry { bytes, ..file("usr/large", "") }])).unwrap();
    }
    let sha256 = Digest::of(&fs::read(&path).unwrap());
    let source = ResolvedSource::Archive(Archive::new(format!("file://{}", path.display()), sha256));
    BTreeMap::from([(component("large"), ArtifactSpec::new(source))])
}

async fn fetch_and_bundle(dir: &Path) {
    let cache = Cache::open(dir.join("cache")).unwrap();
    let specs = large_tarball_spec(dir);
    Mirror::new(None).fetch(&cache, &specs, &BTreeMap::new(), &|_| ()).await.unwrap();
    bundle_all(&cache, &specs, &BTreeMap::new(), &|_| ()).await.unwrap();
}

/// The child process of `sigkill_leaves_no_partial_blob`. Does nothing in a normal test run.
#[tokio::test]
async fn sigkill_test_child_process() {
    if let Some(dir) = env::var_os(CHILD) {
        fetch_and_bundle(Path::new(&dir)).await;
    }
}

fn assert_blobs_match_digests(dir: &Path) {
    for blob in entries(&dir.join("cache/blobs")) {
        let digest = Digest::of(&fs::read(&blob).unwrap());
        assert_eq!(blob.file_name().unwrap().to_str().unwrap(), digest.as_str());
    }
}

#[tokio::test]
async fn sigkill_leaves_no_partial_blob() {
    let dir = TempDir::new().unwrap();
    large_tarball_spec(dir.path());
    let mut killed = 0;
    for millis in [30, 120, 300, 700, 1500] {
        let name = "tests::killed::sigkill_test_child_process";
        let mut child = Command::new(env::current_exe().unwrap())
            .args(["--exact", name])
            .env(CHILD, dir.path())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        thread::sleep(Duration::from_millis(millis));
        child.kill().unwrap();
        killed += u32::from(child.wait().unwrap().code().is_none());
        if dir.path().join("cache/blobs").exists() {
            assert_blobs_match_digests(dir.path());
        }
    }
    assert!(killed > 0, "every run finished before it was killed");
    fetch_and_bundle(dir.path()).await;
    assert_blobs_match_digests(dir.path());
    assert_eq!(entries(&dir.path().join("cache/blobs")).len(), 2);
    assert!(entries(&dir.path().join("cache/staging")).is_empty());
}

#[tokio::test]
async fn dropping_the_bundle_future_cancels_and_cleans_up() {
    let fixture = TestCache::new();
    let specs = large_tarball_spec(fixture.dir.path());
    Mirror::new(None).fetch(&fixture.cache, &specs, &BTreeMap::new(), &|_| ()).await.unwrap();
    let name = component("large");
    let begun = AtomicBool::new(false);
    let listener = |_| begun.store(true, Ordering::Relaxed);
    {
        let mut work = Box::pin(bundle(&fixture.cache, &name, &specs[&name], &[], &listener));
        while !begun.load(Ordering::Relaxed) {
            let finished = tokio::time::timeout(Duration::from_millis(1), &mut work).await;
            assert!(finished.is_err(), "bundling finished before it reported progress");
        }
    }
    for _ in 0..500 {
        if fixture.leftovers().is_empty() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(fixture.leftovers().is_empty());
    assert_eq!(entries(&fixture.dir.path().join("cache/blobs")).len(), 1, "only the archive");
}

#[test]
fn cleanup_keeps_the_staging_directory_of_a_running_process() {
    let fixture = TestCache::new();
    let staging = fixture.cache.staging().unwrap();
    let orphan = fixture.dir.path().join("cache/staging/orphan");
    fs::create_dir(&orphan).unwrap();
    fs::write(orphan.join("half"), "x").unwrap();
    Cache::open(fixture.dir.path().join("cache")).unwrap();
    assert!(staging.path().exists());
    assert!(!orphan.exists());
}
