//! The `libvirt` provider against a real libvirtd.

use castrum_model::names::Digest;
use castrum_provider::{FailureClass, Provider as _};
use castrum_tests::testbed::Testbed;
use serde_json::{Value, json};

use crate::site::{Site, assert_fails};

/// Lists everything that libvirtd manages.
const INVENTORY: &str = "virsh -q 'list --all; net-list --all; pool-refresh default; vol-list default'";

/// The guests have no operating system that could shut down.
fn bridged() -> Value {
    json!({ "bridge": "br0", "cidr": "10.90.0.0/24", "addresses": "10.90.0.100-10.90.0.149", "shutdownSeconds": 0 })
}

#[test]
fn nat_site_conforms_and_leaves_foreign_objects_alone() {
    let Some(testbed) = Testbed::enter("") else { return };
    testbed.shell(
        "virsh vol-create-as default nodes-1.qcow2 1M
        echo '<network><name>nodes</name></network>' | virsh net-define /dev/stdin
        echo '<domain type=\"qemu\"><name>nodes-1</name><memory>32768</memory><os><type>hvm</type></os></domain>' |
            virsh define /dev/stdin
        virsh 'net-start nodes; start nodes-1'",
    );
    let snapshot =
        format!("{INVENTORY}; virsh 'dumpxml nodes-1; net-dumpxml nodes'; ls pool; ip -brief link");
    let before = testbed.shell(&snapshot);
    let site = Site::new(testbed, "libvirt", json!({ "shutdownSeconds": 0 }));
    site.assert_conforms(&["--unreachable", "uri=qemu+unix:///system?socket=/run/missing"]);
    assert_eq!(site.testbed.shell(&snapshot), before);
}

#[tokio::test]
async fn corrupt_image_and_full_pool_are_reported_and_the_next_attempt_succeeds() {
    let Some(testbed) = Testbed::enter("--pool-size 1m") else { return };
    let mut site = Site::new(testbed, "libvirt", bridged());
    let provider = site.open().await;
    let image = site.image_request();
    let machine = site.machine_request("nodes-1");

    site.image.sha256 = Digest::of(b"another image");
    assert_fails(
        provider.ensure(&site.image_request()).await,
        FailureClass::Invalid,
        &["image.raw", "SHA-256"],
    );
    assert_fails(provider.ensure(&image).await, FailureClass::Exhausted, &["qemu:///system"]);

    site.testbed.shell("mount -o remount,size=4g pool");
    provider.ensure(&image).await.unwrap();
    site.testbed.shell("mount -o remount,size=100m pool");
    let phrases = ["machine `nodes-1`", "stage `power`", "qemu:///system", "MiB free"];
    assert_fails(provider.ensure(&machine).await, FailureClass::Exhausted, &phrases);

    site.testbed.shell("mount -o remount,size=4g pool");
    provider.ensure(&machine).await.unwrap();
    provider.remove(&machine.path).await.unwrap();
    provider.remove(&image.path).await.unwrap();
    assert_eq!(site.testbed.shell(INVENTORY), "");
}

#[tokio::test]
async fn stopped_libvirtd_makes_the_site_unobserved() {
    let Some(testbed) = Testbed::enter("") else { return };
    let site = Site::new(testbed, "libvirt", bridged());
    let provider = site.open().await;
    provider.ensure(&site.image_request()).await.unwrap();

    site.testbed
        .shell("pid=$(</run/libvirtd.pid); kill $pid; timeout 60 tail --pid $pid -s 0.1 -f /dev/null");
    let observation = provider.observe().await;
    assert!(observation.resources.is_empty() && !observation.unobserved.is_empty(), "{observation:#?}");
    let result = provider.ensure(&site.machine_request("nodes-1")).await;
    assert_fails(result, FailureClass::Transient, &["machine `nodes-1`", "stage `power`", "qemu:///system"]);
}

#[test]
fn killed_apply_is_completed_and_machines_that_do_not_boot_are_diagnosed() {
    let Some(testbed) = Testbed::enter("") else { return };
    let site = Site::new(testbed, "libvirt", bridged());
    site.declare_masters(json!({ "count": 3, "size": { "cpus": 1, "memory": "512MiB", "disk": "4GiB" } }));
    site.kill_apply_at("power");
    let diagnoses = [1, 2, 3].map(|number| format!("Boot of nodes-{number}: stopped at stage `cloud-init`"));
    site.assert_exits("apply --yes", 21, &diagnoses.each_ref().map(String::as_str));
    assert_eq!(site.testbed.shell("virsh -q list --all | wc -l; virsh -q list | wc -l"), "3\n3");
    site.assert_exits("destroy --yes", 0, &[]);
    assert_eq!(site.testbed.shell(INVENTORY), "");
}
