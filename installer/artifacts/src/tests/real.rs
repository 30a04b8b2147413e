//! Tests against the machine's real package archive. They are skipped without apt lists or a network.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Instant;

use castrum_config::blueprint::StackConfig;
use castrum_config::stack::Stack;

use super::super::package_source::{Locked, Specs};
use super::super::{Apt, ListFreshness, artifact_specs, bundle, bundle_all, fetch, resolve};
use super::*;

/// Packages that a minimal Debian server with systemd provides.
const BASE: [&str; 18] = [
    "adduser",
    "debconf",
    "dpkg",
    "init-system-helpers",
    "libaudit1",
    "libc6",
    "libcap2",
    "libgcc-s1",
    "libgcrypt20",
    "liblzma5",
    "libselinux1",
    "libsystemd0",
    "libudev1",
    "libzstd1",
    "lsb-base",
    "netbase",
    "sysvinit-utils",
    "zlib1g",
];

async fn build_all(
    fixture: &TestCache,
    specs: &Specs,
) -> Result<(Locked, BTreeMap<ComponentName, Blob>), ArtifactError> {
    let apt = Apt::default();
    let locked = resolve(&apt, &fixture.cache, specs, ListFreshness::Cached).await?;
    fetch(&apt, &fixture.cache, specs, &locked, &|_| ()).await?;
    let blobs = bundle_all(&fixture.cache, specs, &locked, &|_| ()).await?;
    Ok((locked, blobs))
}

#[tokio::test]
async fn real_packages_become_bundles() {
    let fixture = TestCache::new();
    let specs: Specs = [
        (component("busybox"), deb_spec(&["busybox-static"], &[])),
        (component("etcd"), deb_spec(&["etcd-server"], &["libc6", "adduser", "init-system-helpers"])),
    ]
    .into();
    let (locked, blobs) = match build_all(&fixture, &specs).await {
        Err(ArtifactError::NoPackageLists | ArtifactError::Offline { .. } | ArtifactError::Spawn { .. }) => {
            eprintln!("skipped: this machine has no usable package archive");
            return;
        }
        result => result.unwrap(),
    };
    let names =
        |name: &str| locked[&component(name)].iter().map(|package| package.name.clone()).collect::<Vec<_>>();
    assert_eq!(names("busybox"), ["busybox-static"]);
    assert_eq!(names("etcd"), ["etcd-server"]);
    for (name, argument, expected) in
        [("busybox", "--help", "BusyBox v"), ("etcd", "--version", "etcd Version")]
    {
        let lines = fixture.listing(&blobs[&component(name)]);
        assert!(lines.contains(&"0755 usr/bin/".to_owned()), "{name}");
        assert!(!lines.iter().any(|line| line.starts_with("0755 usr/share/doc")), "{name}");
        let dir = fixture.dir.path().join(name);
        let bundle = File::open(fixture.cache.blob_path(&blobs[&component(name)].digest)).unwrap();
        tar::Archive::new(zstd::Decoder::new(bundle).unwrap()).unpack(&dir).unwrap();
        let output = Command::new(dir.join("usr/bin").join(name)).arg(argument).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains(expected), "{name}: {output:?}");
    }
    let (again, same) = build_all(&fixture, &specs).await.unwrap();
    assert_eq!((again, same), (locked, blobs));
    let other = TestCache::new();
    assert_eq!(build_all(&other, &specs).await.unwrap().1, build_all(&fixture, &specs).await.unwrap().1);
}

fn example_stack_specs() -> Specs {
    let files = castrum_config::stacks::example();
    let stack = Stack::read(&files).unwrap();
    artifact_specs(&stack, &files, &StackConfig::default(), &stack.version).unwrap()
}

/// Prints timings and sizes. Run with `cargo test -p castrum-artifacts -- --ignored --nocapture`.
#[tokio::test]
#[ignore = "benchmark; downloads 250 MB"]
async fn benchmark_resolve_fetch_and_bundle() {
    let components: [(&str, &[&str]); 6] = [
        ("etcd", &["etcd-server", "etcd-client"]),
        ("containerd", &["containerd", "runc"]),
        ("docker", &["docker.io", "iptables"]),
        ("prometheus", &["prometheus"]),
        ("node-exporter", &["prometheus-node-exporter"]),
        ("caddy", &["caddy"]),
    ];
    let unfiltered =
        components.iter().map(|(name, packages)| (component(name), deb_spec(packages, &BASE))).collect();
    for (label, specs) in [("whole packages", unfiltered), ("the example stack", example_stack_specs())] {
        eprintln!("{label}:");
        measure(&specs).await;
    }
}

async fn measure(specs: &Specs) {
    let (fixture, apt, clock) = (TestCache::new(), Apt::default(), Instant::now());
    let locked = resolve(&apt, &fixture.cache, specs, ListFreshness::Cached).await.unwrap();
    eprintln!("  resolve: {:.2?}", clock.elapsed());
    let clock = Instant::now();
    fetch(&apt, &fixture.cache, specs, &locked, &|_| ()).await.unwrap();
    eprintln!("  fetch, cold: {:.2?}", clock.elapsed());
    for (name, spec) in specs {
        let packages = &locked[name];
        let clock = Instant::now();
        let blob = bundle(&fixture.cache, name, spec, packages, &|_| ()).await.unwrap();
        let elapsed = clock.elapsed();
        let size: u64 = packages.iter().map(|package| package.size).sum();
        let (count, size, bundled) = (packages.len(), size >> 10, blob.size >> 10);
        eprintln!("  {name}: {count} packages of {size} KiB, bundle of {bundled} KiB, {elapsed:.2?}");
    }
    let clock = Instant::now();
    build_all(&fixture, specs).await.unwrap();
    eprintln!("  again, warm: {:.2?}", clock.elapsed());
    let clock = Instant::now();
    fetch(&apt, &fixture.cache, specs, &locked, &|_| ()).await.unwrap();
    bundle_all(&fixture.cache, specs, &locked, &|_| ()).await.unwrap();
    eprintln!("  again, warm, from the lock file: {:.2?}", clock.elapsed());
    let status = fs::read_to_string("/proc/self/status").unwrap();
    eprintln!("  {}", status.lines().find(|line| line.starts_with("VmHWM")).unwrap());
}
