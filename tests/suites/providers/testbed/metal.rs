//! The `metal` provider against sushy-tools and virtualbmc, with the real dnsmasq and imager.

use std::net::TcpListener;
use std::time::Duration;

use castrum_provider::{BootStage, Change, Failure, FailureClass, InventoryHost, PowerState, Provider};
use castrum_tests::testbed::Testbed;
use serde_json::{Value, json};

use crate::site::{Site, assert_fails, program};

/// The servers `r1` to `rN`, each with one empty disk and a Redfish BMC. Server `rN` is the host of node `nodes-N`.
struct Rack {
    site: Site,
}

impl Rack {
    fn enter(servers: u8) -> Option<Self> {
        let names: Vec<_> = (1..=servers).map(|number| format!("r{number}")).collect();
        let testbed = Testbed::enter(&(names.join(",inert ") + ",inert"))?;
        testbed.shell(&format!(
            "mkdir imager disks
            for file in vmlinuz initrd.img cd-bios.img cd-efi.img; do truncate -s 8K imager/$file; done
            for server in {names}; do mkdir disks/$server; truncate -s 16M disks/$server/sda; done
            bmc/venv/bin/python {tests}/emulators/vm/firmware.py {imager} {names} &>logs/firmware.log &
            until [[ -e disks/ready ]]; do kill -0 $!; sleep 0.1; done",
            names = names.join(" "),
            tests = env!("CARGO_MANIFEST_DIR"),
            imager = program("castrum-imager").display(),
        ));
        let settings = json!({
            "interface": "br0",
            "dhcp": "server",
            "stateDir": testbed.dir.join("state"),
            "imager": testbed.dir.join("imager"),
            "stageTimeout": "2m",
            "bootTimeout": "2m",
        });
        let mut rack = Self { site: Site::new(testbed, "metal", settings) };
        for (number, name) in (1..).zip(names) {
            rack.site.hosts.insert(
                node(number).parse().expect("a valid name"),
                InventoryHost { name, settings: [].into() },
            );
            rack.set(number, "bmc", redfish(number));
            rack.set(number, "bootMac", json!(format!("52:54:00:90:00:0{number}")));
            rack.set(number, "network", json!({ "address": format!("10.90.0.1{number}/24") }));
        }
        Some(rack)
    }

    fn set(&mut self, number: u8, setting: &str, value: Value) {
        let host = self
            .site
            .hosts
            .get_mut(&node(number).parse::<castrum_model::names::NodeName>().expect("a valid name"))
            .expect("a host");
        host.settings.insert(setting.to_owned(), value);
    }

    async fn open(&self) -> impl Provider + use<> {
        let provider = self.site.open().await;
        provider.ensure(&self.site.image_request()).await.expect("the image is prepared");
        provider
    }

    async fn ensure(&self, provider: &impl Provider, number: u8) -> Result<Change, Failure> {
        provider.ensure(&self.site.machine_request(&node(number))).await.map(|response| response.change)
    }

    async fn remove(&self, provider: &impl Provider, number: u8) {
        provider.remove(&self.site.machine_request(&node(number)).path).await.expect("the host is released");
    }

    /// The devices from which the server has booted so far.
    fn boots(&self, number: u8) -> String {
        self.shell(&format!("touch disks/r{number}.boots; xargs <disks/r{number}.boots"))
    }

    fn shell(&self, script: &str) -> String {
        self.site.testbed.shell(script)
    }
}

fn node(number: u8) -> String {
    format!("nodes-{number}")
}

fn redfish(number: u8) -> Value {
    json!({
        "url": format!("https://127.0.0.1:8443/redfish/v1/Systems/00000000-0000-4000-8000-00000000000{number}"),
        "username": "admin",
        "password": "env:BMC_PASSWORD",
        "certificateSha256": std::env::var("BMC_CERTIFICATE_SHA256").expect("a testbed with BMCs"),
    })
}

/// Without `cipherSuite`, each command first waits for an answer that virtualbmc does not give.
fn ipmi(number: u8) -> Value {
    let url = format!("ipmi://127.0.0.1:623{number}");
    json!({ "url": url, "username": "admin", "password": "env:BMC_PASSWORD", "cipherSuite": 3 })
}

fn with(mut settings: Value, key: &str, value: impl Into<Value>) -> Value {
    settings[key] = value.into();
    settings
}

#[test]
fn conforms_over_redfish() {
    let Some(rack) = Rack::enter(2) else { return };
    rack.site.assert_conforms(&[]);
}

#[test]
fn conforms_over_ipmi() {
    let Some(mut rack) = Rack::enter(2) else { return };
    rack.set(1, "bmc", ipmi(1));
    rack.set(2, "bmc", ipmi(2));
    // The other checks send no further kind of BMC command.
    let checks =
        ["create-once", "interrupted-remove", "ensure-powers-on", "power-set", "boot-device-capability"];
    rack.site.assert_conforms(&checks.map(|check| ["--check", check]).concat());
}

#[tokio::test]
async fn broken_bmcs_are_reported_without_exposing_the_password() {
    let Some(mut rack) = Rack::enter(6) else { return };
    rack.shell("echo wrong >wrong");
    let wrong = format!("file:{}/wrong", rack.site.testbed.dir.display());
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent_url = format!("https://{}", silent.local_addr().unwrap());
    let mut unpinned = redfish(3);
    let fingerprint = unpinned.as_object_mut().unwrap().remove("certificateSha256").unwrap();
    rack.set(1, "bmc", with(redfish(1), "password", wrong.as_str()));
    rack.set(2, "bmc", with(ipmi(2), "password", wrong));
    rack.set(3, "bmc", unpinned);
    rack.set(4, "bmc", with(redfish(4), "certificateSha256", "0".repeat(64)));
    rack.set(5, "bmc", with(with(redfish(5), "url", silent_url), "timeoutSeconds", 1));
    rack.set(6, "bmc", with(with(ipmi(6), "url", "ipmi://127.0.0.1:9"), "timeoutSeconds", 5));
    let redfish_requests = || rack.shell("grep 'HTTP/1.1' logs/redfish.log");
    let testbed_requests = redfish_requests();
    let provider = rack.open().await;

    for number in [1, 2, 1, 2] {
        let phrases: [&str; _] = [&format!("host `r{number}`"), "stage `power`", "password"];
        assert_fails(rack.ensure(&provider, number).await, FailureClass::Denied, &phrases);
    }
    for number in [3, 4] {
        let phrases: [&str; _] = [&format!("host `r{number}`"), fingerprint.as_str().unwrap()];
        assert_fails(rack.ensure(&provider, number).await, FailureClass::Denied, &phrases);
    }
    let requests = redfish_requests().replacen(&testbed_requests, "", 1);
    assert!(
        requests.trim().lines().count() == 1 && requests.contains(" 401 "),
        "a password was sent again: {requests}"
    );
    assert_fails(rack.ensure(&provider, 5).await, FailureClass::Transient, &["host `r5`", "no answer"]);

    let arguments = async {
        loop {
            let arguments = rack.shell("ps -e -ww -o args");
            if arguments.contains("ipmitool") {
                break arguments;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let (result, arguments) =
        tokio::join!(rack.ensure(&provider, 6), tokio::time::timeout(Duration::from_mins(1), arguments));
    assert_fails(result, FailureClass::Transient, &["host `r6`"]);
    assert!(!arguments.unwrap().contains(&std::env::var("BMC_PASSWORD").unwrap()));
}

#[tokio::test]
async fn unsuitable_disks_are_untouched_and_the_other_host_is_installed() {
    let Some(mut rack) = Rack::enter(4) else { return };
    rack.shell("truncate -s 4M disks/r1/sda; truncate -s 16M disks/r2/sdb; mke2fs -q disks/r3/sda");
    let checksums = "cksum disks/r[123]/*";
    let before = rack.shell(checksums);
    let provider = rack.open().await;
    let ensure = |number| rack.ensure(&provider, number);
    let (small, ambiguous, used, good) = tokio::join!(ensure(1), ensure(2), ensure(3), ensure(4));
    assert_fails(small, FailureClass::Invalid, &["host `r1`", "stage", "too small"]);
    assert_fails(ambiguous, FailureClass::Invalid, &["host `r2`", "stage", "sda", "sdb"]);
    assert_fails(used, FailureClass::NotOwned, &["host `r3`", "stage", "not empty"]);
    assert_eq!(good, Ok(Change::Created));
    assert_eq!(rack.shell(checksums), before);

    rack.set(2, "rootDisk", json!({ "serial": "sdb" }));
    rack.set(3, "overwriteDisk", json!(true));
    let provider = rack.open().await;
    let ensure = |number| rack.ensure(&provider, number);
    let changes = tokio::join!(ensure(2), ensure(3), ensure(4));
    assert_eq!(changes, (Ok(Change::Created), Ok(Change::Created), Ok(Change::Unchanged)));
    assert_eq!(rack.boots(4), "network hd");
    rack.shell("cmp -n 16M disks/r2/sda /dev/zero; ! grep -rFf bmc/password state");

    // The new URL leads to another server, which is running.
    rack.set(4, "bmc", redfish(3));
    let provider = rack.open().await;
    assert_fails(rack.ensure(&provider, 4).await, FailureClass::NotOwned, &["host `r4`"]);
    rack.remove(&provider, 4).await;
    assert_eq!(rack.shell("virsh domstate r3; virsh domstate r4").replace("\n\n", ", "), "running, shut off");
}

#[tokio::test]
async fn wrong_mac_missing_dhcp_server_and_corrupt_image_name_their_stage() {
    let Some(mut rack) = Rack::enter(3) else { return };
    rack.set(1, "bootMac", json!("52:54:00:90:00:99"));
    let provider = rack.open().await;
    rack.shell(
        "dd if=/dev/zero of=$(find /var/cache -type f -name '*.zst') bs=4K seek=500 count=1 conv=notrunc",
    );
    assert_fails(
        rack.ensure(&provider, 2).await,
        FailureClass::Invalid,
        &["host `r2`", "stage `image written`"],
    );
    assert_eq!(rack.boots(2), "network");

    rack.site.settings["stageTimeout"] = "3s".into();
    let provider = rack.open().await;
    assert_fails(rack.ensure(&provider, 1).await, FailureClass::Invalid, &["host `r1`", "stage `DHCP`"]);
    let log = provider.console().unwrap().read(&rack.site.machine_request(&node(1)).path).await.unwrap();
    let reached: Vec<_> =
        log.stages.iter().filter(|stage| stage.at.is_some()).map(|stage| stage.stage).collect();
    assert_eq!(reached, [BootStage::Power]);
    assert_eq!(rack.shell("ip -n r1 -4 -brief address show eth0"), "", "an unlisted MAC got an address");

    // A proxy ignores the requests of `firmware.py`, which lack the client architecture (option 93).
    rack.shell(
        "for _ in {1..120}; do
            timeout 0.5 ip netns exec r3 busybox udhcpc -f -V PXEClient -x 93:0000 -s /bin/true || true
        done &>/dev/null &",
    );
    rack.site.settings["dhcp"] = "proxy".into();
    let provider = rack.open().await;
    assert_fails(rack.ensure(&provider, 3).await, FailureClass::Invalid, &["host `r3`", "stage `TFTP`"]);
}

#[test]
fn killed_apply_is_completed_beside_hosts_with_broken_bmcs() {
    let Some(mut rack) = Rack::enter(3) else { return };
    // The BMC of `r2` acknowledges the boot flags, but does not store them.
    rack.shell(
        r#"mkdir bin; echo wrong >wrong
        printf '%s\n' '#!/bin/sh' 'case "$*" in *"raw 0x00 0x08 0x05"*) exit ;; esac' \
            "exec $(command -v ipmitool) \"\$@\"" >bin/ipmitool
        chmod +x bin/ipmitool"#,
    );
    rack.set(2, "bmc", ipmi(2));
    rack.set(3, "bmc", with(redfish(3), "password", "file:wrong"));
    rack.site.declare_masters(json!({ "machines": rack.site.hosts.values().collect::<Vec<_>>() }));
    for stage in ["power", "dhcp", "image-written"] {
        rack.site.kill_apply_at(stage);
    }
    let installations = rack.boots(1).matches("network").count();
    let phrases = [
        "Boot of nodes-1: stopped at stage `agent`",
        "host `r2` failed at stage `power`: failed to select the boot device",
        "Boot of nodes-2: stopped at stage `power`",
        "host `r3` failed at stage `power`",
        "refused the user name or the password",
    ];
    rack.site.assert_exits("apply --yes", 20, &phrases);
    assert_eq!(rack.boots(1).matches("network").count(), installations, "the written image was not kept");
    assert_eq!(
        rack.shell("virsh list --name; find state/serve -mindepth 1; find /run -name 'castrum-metal-*'"),
        "r1"
    );
    assert_eq!(rack.shell("ls state/hosts | cut -d. -f3 | xargs"), "r1 r2");
}

#[tokio::test]
async fn virtual_media_installs_and_only_the_marked_disk_is_erased() {
    let Some(mut rack) = Rack::enter(2) else { return };
    rack.set(1, "boot", json!("virtual-media"));
    rack.set(1, "eraseOnDestroy", json!(true));
    let provider = rack.open().await;
    let changes = tokio::join!(rack.ensure(&provider, 1), rack.ensure(&provider, 2));
    assert_eq!(changes, (Ok(Change::Created), Ok(Change::Created)));
    let machine = rack.site.machine_request(&node(1)).path;
    assert_eq!(provider.power().unwrap().state(&machine).await, Ok(PowerState::On));
    let kept = rack.shell("cksum disks/r2/sda");

    tokio::join!(rack.remove(&provider, 1), rack.remove(&provider, 2));
    assert_eq!(rack.boots(1), "cdrom hd cdrom");
    assert_eq!(rack.shell("cksum disks/r2/sda"), kept);
    rack.shell("cmp -n 16M disks/r1/sda /dev/zero; ! virsh dumpxml r1 | grep cdrom");
    assert_eq!(rack.shell("virsh list --name"), "", "a server is still on");
}
