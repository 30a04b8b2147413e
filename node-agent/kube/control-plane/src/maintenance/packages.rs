//! Installs the distribution's security updates with apt or dnf, unless the host does so by itself.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use castrum_common::libraries::request_reboot_if_replaced;
use castrum_kube_runtime::files::{read_text, replace_file};
use castrum_model::os::suite_in;

use super::now;
use super::schedule::{History, Outcome};

const PREFERENCES_FILE: &str = "/var/lib/castrum/os-updates/preferences";
/// No package may ask a question, and needrestart must not restart the platform.
const ENVIRONMENT: [(&str, &str); 5] = [
    ("APT_LISTCHANGES_FRONTEND", "none"),
    ("DEBIAN_FRONTEND", "noninteractive"),
    ("LC_ALL", "C"),
    ("NEEDRESTART_SUSPEND", "1"),
    ("UCF_FORCE_CONFFOLD", "1"),
];
/// Waits for other package managers, and keeps edited configuration files.
const APT_GET: &str = "apt-get --quiet --yes -o DPkg::Lock::Timeout=600 \
    -o DPkg::Options::=--force-confdef -o DPkg::Options::=--force-confold";

/// Runs one update, and records its outcome.
pub fn install() -> Result<()> {
    let updated = update();
    let checked = request_reboot_if_replaced(Path::new("/")).context("failed to look for replaced libraries");

    let mut history = History::read()?.unwrap_or_default();
    history.outcome = Some(if updated.is_ok() { Outcome::Succeeded } else { Outcome::Failed });
    if updated.is_ok() {
        history.current_until = now();
    }
    history.write()?;
    updated.and(checked)
}

fn update() -> Result<()> {
    if has_unattended_upgrades() || has_dnf_automatic() {
        tracing::info!("the host installs its updates by itself");
        Ok(())
    } else if Path::new("/usr/bin/apt-get").exists() {
        update_with_apt()
    } else if Path::new("/usr/bin/dnf").exists() {
        run("dnf upgrade --security --assumeyes --refresh")
    } else {
        bail!("the host has neither apt nor dnf; set `stack.settings.os-updates.install` to `never`")
    }
}

/// The settings are those of `/usr/lib/apt/apt.systemd.daily`.
fn has_unattended_upgrades() -> bool {
    let setting = |name: &str| output(&format!("apt-config dump --format %v APT::Periodic::{name}"));
    let is_on = |name: &str| setting(name).is_ok_and(|value| !matches!(value.trim(), "" | "0"));
    Path::new("/usr/bin/unattended-upgrade").exists()
        && is_active("apt-daily-upgrade.timer")
        && is_on("Update-Package-Lists")
        && is_on("Unattended-Upgrade")
        && setting("Enable").is_ok_and(|value| value.trim() != "0")
}

fn has_dnf_automatic() -> bool {
    let config = fs::read_to_string("/etc/dnf/automatic.conf").unwrap_or_default();
    let has_timer = || is_active("dnf-automatic.timer") || is_active("dnf5-automatic.timer");
    is_active("dnf-automatic-install.timer") || (applies_updates(&config) && has_timer())
}

/// By default, dnf-automatic only downloads.
fn applies_updates(config: &str) -> bool {
    let mut settings = config.lines().filter_map(|line| line.split_once('='));
    settings.any(|(key, value)| {
        let value = value.trim().to_lowercase();
        key.trim() == "apply_updates" && matches!(value.as_str(), "1" | "on" | "true" | "yes")
    })
}

fn update_with_apt() -> Result<()> {
    // This finishes an installation that a power cut has interrupted. If it fails, apt repairs the rest or names the cause.
    if let Err(error) = run("dpkg --configure --pending --force-confdef --force-confold") {
        tracing::warn!("{error}");
    }
    // One broken source must not hold back the updates from the others.
    let refreshed = run("apt-get update --quiet --error-on=any");

    let release = read_text(Path::new("/etc/os-release"))?;
    let codename = suite_in(&release).context("/etc/os-release has no VERSION_CODENAME")?;
    let own_pins = fs::read_to_string("/etc/apt/preferences").unwrap_or_default();
    replace_file(Path::new(PREFERENCES_FILE), &(security_pins(codename) + own_pins.as_str()))?;
    let upgrade = "upgrade --with-new-pkgs --fix-broken --no-remove";
    let upgraded = run(&format!("{APT_GET} -o Dir::Etc::Preferences={PREFERENCES_FILE} {upgrade}"));

    // A full /boot may be the cause of a failure.
    let cleaned = clean_up();
    refreshed.and(upgraded).and(cleaned)?;

    let suites = output("apt-get indextargets --format $(CODENAME),$(SUITE)")?;
    ensure!(
        suites.split([',', '\n']).any(|suite| suite == format!("{codename}-security")),
        "apt has no source for `{codename}-security`; add one to /etc/apt/sources.list.d with `host.files`"
    );
    Ok(())
}

/// Limits upgrades to the sources that unattended-upgrades accepts by default: the security suites, and Debian's point releases.
/// A source with a priority below 100 supplies only new dependencies. The first pin that matches a source applies.
fn security_pins(codename: &str) -> String {
    let pins = [
        (format!("release n={codename}-security"), 500),
        (format!("release a={codename}*-security"), 500),
        (format!("release o=Debian,l=Debian,n={codename}"), 500),
        ("origin *".to_owned(), 50),
    ];

    let mut text = String::new();
    for (pin, priority) in pins {
        let _ = writeln!(text, "Package: *\nPin: {pin}\nPin-Priority: {priority}\n");
    }
    text
}

/// Deletes the downloads and the old kernels. apt never lists the running kernel or the newest one as unused.
fn clean_up() -> Result<()> {
    let unused = output("apt-get --simulate autoremove")?;
    let kernels = kernel_packages(&unused);
    if !kernels.is_empty() {
        run(&format!("{APT_GET} remove {}", kernels.join(" ")))?;
    }
    run("apt-get clean")
}

fn kernel_packages(simulation: &str) -> Vec<&str> {
    let is_kernel = |name: &&str| {
        let has_version = name.contains('.');
        has_version
            && ["linux-image-", "linux-modules-", "linux-headers-"].iter().any(|kind| name.starts_with(kind))
    };
    let removed = simulation.lines().filter_map(|line| line.strip_prefix("Remv ")?.split(' ').next());
    removed.filter(is_kernel).collect()
}

pub(super) fn is_active(unit: &str) -> bool {
    output(&format!("systemctl is-active {unit}")).is_ok()
}

/// No shell reads `line`, whose words are separated by spaces.
fn command(line: &str) -> Command {
    let mut words = line.split_whitespace();
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words).envs(ENVIRONMENT).stdin(Stdio::null());
    command
}

/// The output goes to the journal.
fn run(line: &str) -> Result<()> {
    let status = command(line).status().with_context(|| format!("failed to run `{line}`"))?;
    ensure!(status.success(), "`{line}` failed with {status}");
    Ok(())
}

fn output(line: &str) -> Result<String> {
    let ran =
        command(line).stderr(Stdio::inherit()).output().with_context(|| format!("failed to run `{line}`"))?;
    ensure!(ran.status.success(), "`{line}` failed with {}", ran.status);
    Ok(String::from_utf8_lossy(&ran.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dnf_automatic_counts_only_if_it_installs() {
        let configs =
            ["apply_updates = yes", "apply_updates=True", "apply_updates = no", "# apply_updates = yes"];
        assert_eq!(configs.map(applies_updates), [true, true, false, false]);
    }

    #[test]
    fn only_the_packages_of_old_kernels_are_removed() {
        let simulation = "The following packages will be REMOVED:\n  libfoo1 linux-image-6.1.0-9-amd64\n\
            Remv libfoo1 [1.0]\nRemv linux-image-amd64 [6.1.27-1]\nRemv linux-image-6.1.0-9-amd64 [6.1.27-1]\n";
        assert_eq!(kernel_packages(simulation), ["linux-image-6.1.0-9-amd64"]);
    }
}
