//! Runs dnsmasq as the DHCP and TFTP server that leads a host's firmware to iPXE, and iPXE to the HTTP server.

use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use castrum_image::file_error;
use castrum_provider::{BootStage, Failure};
use ipnet::Ipv4Net;
use rustix::process::{Pid, Signal, kill_process};

use crate::settings::{DhcpMode, Mac, Site};

/// Where Debian's `ipxe` package installs the loaders. Both use the firmware's network driver, so they support any card.
pub const IPXE_DIR: &str = "/usr/lib/ipxe";
pub const BIOS_LOADER: &str = "undionly.kpxe";
pub const UEFI_LOADER: &str = "snponly.efi";

/// Becomes dnsmasq, and leaves a subshell that stops it when the provider's end of the standard input closes. A
/// parent-death signal would not survive dnsmasq's change of user.
const LAUNCHER: &str = r#"exec 3<&0; (read -r _ <&3; kill $$) >/dev/null 2>&1 & exec dnsmasq "$@""#;

/// A running dnsmasq. It stops when this value is dropped or the provider is killed.
#[derive(Debug)]
pub struct Dnsmasq {
    child: Child,
    hosts_file: PathBuf,
}

impl Dnsmasq {
    /// Starts a dnsmasq that answers no host yet. `on_request` learns of the requests of all hosts. Blocks until the
    /// server listens.
    pub fn start(
        site: &Site,
        address: Ipv4Net,
        script_url: &str,
        on_request: impl Fn(&Mac, BootStage) + Send + 'static,
    ) -> Result<Self, Failure> {
        // Outside the private state directory, because dnsmasq reads the file after it has dropped its privileges.
        let hosts_file = PathBuf::from(format!("/run/castrum-metal-{}-{}", site.interface, address.addr()));
        fs::write(&hosts_file, "")
            .and_then(|()| fs::set_permissions(&hosts_file, Permissions::from_mode(0o644)))
            .map_err(file_error("write", &hosts_file))?;
        let failed = |cause: &str| {
            Failure::invalid(format!("failed to start dnsmasq on `{}`: {cause}", site.interface)).with_hint(
                "stop any other DHCP or TFTP server on this interface, or use `boot: virtual-media`",
            )
        };
        let mut command = Command::new("sh");
        command.args(["-c", LAUNCHER, "sh"]).args(arguments(site, address, script_url));
        command.arg(format!("--dhcp-hostsfile={}", hosts_file.display())).env("LC_ALL", "C");
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|error| failed(&error.to_string()))?;
        let log = child.stderr.take().expect("the error output is piped");
        let dnsmasq = Self { child, hosts_file };

        let mut lines = BufReader::new(log).split(b'\n').map_while(Result::ok);
        let mut next_line = move || lines.next().map(String::from_utf8_lossy_owned);
        let mut cause = "it exited without a message".to_owned();
        loop {
            match next_line() {
                Some(line) if line.contains("started, version") => break,
                Some(line) if line.is_empty() => {}
                Some(line) => cause = line,
                None => return Err(failed(&cause)),
            }
        }
        std::thread::spawn(move || {
            while let Some(line) = next_line() {
                let neighbors = || fs::read_to_string("/proc/net/arp").unwrap_or_default();
                if let Some((mac, stage)) = parse_request(&line, neighbors) {
                    on_request(&mac, stage);
                }
            }
        });
        Ok(dnsmasq)
    }

    /// Answers exactly the hosts in `entries`, which has one `dhcp-host` value per line.
    pub fn set_hosts(&self, entries: &str) -> Result<(), Failure> {
        fs::write(&self.hosts_file, entries).map_err(file_error("write", &self.hosts_file))?;
        kill_process(Pid::from_child(&self.child), Signal::HUP)
            .map_err(|error| Failure::transient(format!("failed to reload dnsmasq: {error}")))
    }
}

impl Drop for Dnsmasq {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.child), Signal::KILL);
        // Also closes the standard input, which ends the launcher's subshell.
        let _ = self.child.wait();
        let _ = fs::remove_file(&self.hosts_file);
    }
}

fn arguments(site: &Site, address: Ipv4Net, script_url: &str) -> Vec<String> {
    let common = "keep-in-foreground conf-file=/dev/null pid-file= log-facility=- port=0 bind-interfaces \
        except-interface=lo leasefile-ro dhcp-no-override dhcp-ignore=tag:!known dhcp-userclass=set:ipxe,iPXE \
        enable-tftp";
    let mut options: Vec<String> = common.split_whitespace().map(str::to_owned).collect();
    options.extend([format!("interface={}", site.interface), format!("tftp-root={IPXE_DIR}")]);

    let network = address.network();
    let netmask = address.netmask();
    // The client architectures of RFC 4578. Firmware for x86-64 UEFI sends either 7 or 9.
    let loaders = [(0, BIOS_LOADER), (7, UEFI_LOADER), (9, UEFI_LOADER)];
    match site.dhcp {
        DhcpMode::Proxy => {
            options.push(format!("dhcp-range={network},proxy,{netmask}"));
            for (architecture, loader) in loaders {
                options.push(format!("pxe-service=tag:!ipxe,{architecture},Castrum,{loader}"));
                options.push(format!("pxe-service=tag:ipxe,{architecture},Castrum,{script_url}"));
            }
        }
        DhcpMode::Server => {
            options.push(format!("dhcp-range={network},static,{netmask}"));
            options.push(format!("dhcp-boot=tag:ipxe,{script_url}"));
            for (architecture, loader) in loaders {
                options.push(format!("dhcp-match=set:arch{architecture},option:client-arch,{architecture}"));
                options.push(format!("dhcp-boot=tag:!ipxe,tag:arch{architecture},{loader}"));
            }
        }
    }

    options.iter().map(|option| format!("--{option}")).collect()
}

/// The client and the stage that a log line shows. TFTP lines have only an IP address, which the kernel's table of
/// `neighbors` resolves.
fn parse_request(line: &str, neighbors: impl Fn() -> String) -> Option<(Mac, BootStage)> {
    let first_mac = |text: &str| text.split_whitespace().find_map(|word| word.parse().ok());
    if line.contains("DHCPDISCOVER(") || line.contains("PXE(") {
        return Some((first_mac(line)?, BootStage::Dhcp));
    }
    let (_, address) = line.split_once(": sent /")?.1.rsplit_once(" to ")?;
    let neighbors = neighbors();
    let neighbor = neighbors.lines().find(|entry| entry.split_whitespace().next() == Some(address))?;
    Some((first_mac(neighbor)?, BootStage::Tftp))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_lines_show_the_dhcp_and_tftp_stages() {
        let neighbors = || {
            "10.0.0.50 0x1 0x2 52:54:00:00:00:0b * br0\n10.0.0.5 0x1 0x2 52:54:00:00:00:0a * br0".to_owned()
        };
        let mac: Mac = "52:54:00:00:00:0a".parse().unwrap();
        for (line, stage) in [
            ("dnsmasq-dhcp[7]: DHCPDISCOVER(br0) 52:54:00:00:00:0a ", Some(BootStage::Dhcp)),
            ("dnsmasq-dhcp[7]: PXE(br0) 52:54:00:00:00:0a proxy", Some(BootStage::Dhcp)),
            ("dnsmasq-tftp[7]: sent /usr/lib/ipxe/ipxe.efi to 10.0.0.5", Some(BootStage::Tftp)),
            ("dnsmasq-tftp[7]: failed sending /usr/lib/ipxe/ipxe.efi to 10.0.0.5", None),
        ] {
            assert_eq!(parse_request(line, neighbors), stage.map(|stage| (mac.clone(), stage)), "{line}");
        }
    }
}
