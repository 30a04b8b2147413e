//! The IPMI driver, which runs `ipmitool`. Section numbers refer to the IPMI 2.0 specification.

use std::process::Stdio;

use async_trait::async_trait;
use castrum_provider::{BootDevice, Failure, FailureClass, PowerState, Secret};
use reqwest::Url;
use tokio::process::Command;

use super::driver::{Driver, PowerCommand, boot_override_ignored, credentials_refused};
use super::{BmcSettings, BootOverride, Firmware};

pub const DEFAULT_PORT: u16 = 623;

// The boot flags (section 28.13, parameter 5). They are sent as raw bytes, because `chassis bootdev` cannot combine
// its options in some versions of `ipmitool`.
const VALID: u8 = 0x80;
const PERSISTENT: u8 = 0x40;
const UEFI: u8 = 0x20;
const DEVICE_MASK: u8 = 0x3c;

/// The manufacturer IDs that Supermicro's BMCs report.
const SUPERMICRO: [u32; 2] = [10876, 47488];

pub struct Ipmi {
    /// The arguments that select the BMC and the user.
    session: Vec<String>,
    password: Secret,
}

struct BootFlags {
    options: u8,
    device: u8,
}

impl BootFlags {
    fn new(boot: BootOverride, manufacturer: Option<u32>) -> Self {
        // IPMI cannot report the server's mode. The stored flag only repeats the previous override.
        let is_uefi = boot.firmware != Some(Firmware::Bios);
        let device = match boot.device {
            BootDevice::Network => 0x04,
            // Supermicro takes the standard selector for a legacy disk (Supermicro FAQ 25559).
            BootDevice::Disk if is_uefi && manufacturer.is_some_and(|id| SUPERMICRO.contains(&id)) => 0x24,
            BootDevice::Disk => 0x08,
            BootDevice::Cd => 0x14,
        };
        let mode = if is_uefi { UEFI } else { 0 };
        let duration = if boot.persistent { PERSISTENT } else { 0 };
        Self { options: VALID | mode | duration, device }
    }
}

impl Ipmi {
    pub fn new(url: &Url, settings: &BmcSettings, password: Secret) -> Self {
        let port = url.port().unwrap_or(DEFAULT_PORT).to_string();
        let mut session = ["-H", super::settings::host(url), "-p", &port, "-U", &settings.username]
            .map(str::to_owned)
            .to_vec();
        session
            .extend(settings.cipher_suite.into_iter().flat_map(|suite| ["-C".to_owned(), suite.to_string()]));
        Self { session, password }
    }

    /// Runs one command, whose words are separated by spaces, and returns its output.
    async fn run(&self, command: &str) -> Result<String, Failure> {
        // Only `-v` distinguishes a wrong password from an unreachable BMC.
        let output = Command::new("ipmitool")
            .args(["-I", "lanplus", "-E", "-v", "-N", "2", "-R", "2"])
            .args(&self.session)
            .args(command.split(' '))
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("IPMI_PASSWORD", self.password.expose())
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await
            .map_err(|error| {
                Failure::unsupported(format!("failed to run `ipmitool`: {error}"))
                    .with_hint("install the `ipmitool` package")
            })?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        if output.status.success() {
            return Ok(stdout.into_owned());
        }
        Err(classify(&format!("{stdout}\n{}", String::from_utf8_lossy(&output.stderr))))
    }

    async fn boot_flags(&self) -> Result<BootFlags, Failure> {
        let output = self.run("raw 0x00 0x09 0x05 0x00 0x00").await?;
        match raw_bytes(&output).as_deref() {
            Some(&[_version, _parameter, options, device, ..]) => {
                Ok(BootFlags { options, device: device & DEVICE_MASK })
            }
            _ => Err(unexpected(&output)),
        }
    }
}

#[async_trait]
impl Driver for Ipmi {
    async fn power_state(&self) -> Result<PowerState, Failure> {
        let output = self.run("chassis power status").await?;
        match output.split_whitespace().last() {
            Some("on") => Ok(PowerState::On),
            Some("off") => Ok(PowerState::Off),
            _ => Err(unexpected(&output)),
        }
    }

    async fn power(&self, command: PowerCommand) -> Result<(), Failure> {
        let command = match command {
            PowerCommand::On => "chassis power on",
            PowerCommand::ShutDown => "chassis power soft",
            PowerCommand::ForceOff => "chassis power off",
        };
        self.run(command).await.map(drop)
    }

    async fn set_boot(&self, boot: BootOverride) -> Result<(), Failure> {
        let manufacturer = match boot.device {
            BootDevice::Disk => manufacturer(&self.run("raw 0x06 0x01").await?),
            BootDevice::Network | BootDevice::Cd => None,
        };
        let BootFlags { options, device } = BootFlags::new(boot, manufacturer);
        // Parameter 3 stops the BMC from clearing the flags after 60 seconds. Not every BMC has that timer.
        match self.run("raw 0x00 0x08 0x03 0x08").await {
            Err(failure) if failure.class == FailureClass::Denied => return Err(failure),
            _ => {}
        }
        self.run(&format!("raw 0x00 0x08 0x05 {options:#04x} {device:#04x} 0x00 0x00 0x00")).await?;
        // The firmware of a running server may consume the flags at any time.
        if self.power_state().await? == PowerState::On {
            return Ok(());
        }
        match self.boot_flags().await? {
            flags if flags.options & VALID == 0 => Err(boot_override_ignored("no boot device")),
            flags if flags.device != device => Err(boot_override_ignored("another boot device")),
            _ => Ok(()),
        }
    }

    async fn insert_media(&self, _image_url: &str) -> Result<(), Failure> {
        Err(no_virtual_media())
    }

    async fn eject_media(&self) -> Result<(), Failure> {
        Err(no_virtual_media())
    }
}

/// Parses the output of `ipmitool raw`.
fn raw_bytes(output: &str) -> Option<Vec<u8>> {
    output.split_whitespace().map(|byte| u8::from_str_radix(byte, 16).ok()).collect()
}

/// The manufacturer ID in the answer to Get Device ID (section 20.1).
fn manufacturer(output: &str) -> Option<u32> {
    let [low, middle, high] = *raw_bytes(output)?.get(6..)?.first_chunk()?;
    Some(u32::from_le_bytes([low, middle, high, 0]))
}

fn no_virtual_media() -> Failure {
    Failure::unsupported("IPMI has no virtual media").with_hint("use `boot: pxe`, or a Redfish URL")
}

fn unexpected(output: &str) -> Failure {
    Failure::invalid(format!("`ipmitool` printed an unexpected answer: `{}`", output.trim()))
}

/// Turns the output of a failed `ipmitool` into a failure.
fn classify(output: &str) -> Failure {
    let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| output.to_lowercase().contains(phrase));
    let last_line = output.lines().map(str::trim).rfind(|line| !line.is_empty()).unwrap_or("no output");
    let failure = |class| Failure::new(class, format!("`ipmitool` failed: {last_line}"));
    if mentions(&["hmac is invalid", "unauthorized name", "invalid integrity check", "password is longer"]) {
        credentials_refused()
    } else if mentions(&["privilege level", "unauthorized role", "invalid role"]) {
        failure(FailureClass::Denied).with_hint("give the BMC user the Administrator privilege level")
    } else if mentions(&["unable to establish"]) {
        failure(FailureClass::Transient)
            .with_hint("check `bmc.url`, `bmc.username` and `bmc.cipherSuite`, and that the BMC has IPMI over LAN enabled")
    } else {
        failure(FailureClass::Transient)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_flags_default_to_uefi_and_use_the_selector_of_the_manufacturer() {
        let supermicro = " 20 01 01 00 02 bf 7c 2a 00 01 00\n";
        let dell = " 20 01 01 00 02 bf a2 02 00 01 00\n";
        for (device_id, device, firmware, expected) in [
            (dell, BootDevice::Disk, None, [0xe0, 0x08]),
            (supermicro, BootDevice::Disk, None, [0xe0, 0x24]),
            (supermicro, BootDevice::Disk, Some(Firmware::Bios), [0xc0, 0x08]),
            (supermicro, BootDevice::Network, None, [0xe0, 0x04]),
        ] {
            let boot = BootOverride { device, persistent: true, firmware };
            let flags = BootFlags::new(boot, manufacturer(device_id));
            assert_eq!([flags.options, flags.device], expected, "{boot:?}");
        }
    }
}
