//! The `host` section of sites and groups: operating system settings of the nodes.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use castrum_model::names::Digest;
use castrum_model::settings::plain_text;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The name of the component that applies the settings.
pub const COMPONENT: &str = "host";
/// The files that `host.sh` may write for `dns`.
const DNS_FILES: [&str; 2] = ["/etc/resolv.conf", "/etc/systemd/resolved.conf.d/castrum.conf"];
/// The files that `host.sh` may write for `ntp`.
const NTP_FILES: [&str; 3] =
    ["/etc/chrony.conf", "/etc/chrony/chrony.conf", "/etc/systemd/timesyncd.conf.d/castrum.conf"];
/// The path prefixes of the files that `host.sh` may write for `caCertificates`.
const CA_PREFIXES: [&str; 2] =
    ["/etc/pki/ca-trust/source/anchors/castrum-", "/usr/local/share/ca-certificates/castrum-"];

/// A `host` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HostConfig {
    pub proxy: Option<Proxy>,
    /// Paths of PEM files, until the engine replaces them with one PEM block for each certificate.
    pub ca_certificates: Vec<String>,
    pub dns: Option<Dns>,
    pub ntp: Option<Vec<String>>,
    pub mtu: Option<u32>,
    pub files: Vec<HostFile>,
    pub sysctls: BTreeMap<String, Value>,
    pub kernel_modules: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub packages: Vec<String>,
}

/// The HTTP proxy of the container runtime. An empty URL means a direct connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Proxy {
    pub http: String,
    pub https: String,
    pub no_proxy: Vec<String>,
}

/// The resolver configuration of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Dns {
    pub servers: Vec<String>,
    pub search: Vec<String>,
}

/// A text file on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostFile {
    pub path: String,
    pub content: Option<String>,
    /// The path of a file that the engine reads into `content`.
    pub source: Option<String>,
    /// The permissions in octal.
    #[serde(default = "default_mode")]
    pub mode: String,
}

fn default_mode() -> String {
    "0644".to_owned()
}

impl HostConfig {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns these settings of a site, overridden or extended by those of one of its groups.
    pub(crate) fn merged_with(&self, group: &Self) -> Self {
        let mut site = self.clone();
        let group = group.clone();
        site.files.retain(|file| group.files.iter().all(|own| own.path != file.path));
        site.sysctls.extend(group.sysctls);
        Self {
            proxy: group.proxy.or(site.proxy),
            ca_certificates: [site.ca_certificates, group.ca_certificates].concat(),
            dns: group.dns.or(site.dns),
            ntp: group.ntp.or(site.ntp),
            mtu: group.mtu.or(site.mtu),
            files: [site.files, group.files].concat(),
            sysctls: site.sysctls,
            kernel_modules: [site.kernel_modules, group.kernel_modules].concat(),
            packages: [site.packages, group.packages].concat(),
        }
    }

    /// Describes each entry of `files` that conflicts with another entry or another setting.
    pub(crate) fn file_conflicts(&self) -> Vec<String> {
        let has_dns_servers = self.dns.as_ref().is_some_and(|dns| !dns.servers.is_empty());
        let mut conflicts = Vec::new();
        for path in self.files.iter().map(|file| file.path.as_str()) {
            let directory = format!("{path}/");
            if let Some(inner) = self.files.iter().find(|other| other.path.starts_with(&directory)) {
                conflicts.push(format!(
                    "`host.files` lists `{path}` as a file, but `{}` needs it as a directory; remove one entry",
                    inner.path
                ));
            }
            let is_certificate = CA_PREFIXES.iter().any(|prefix| path.starts_with(prefix));
            let settings = [
                ("dns", has_dns_servers && DNS_FILES.contains(&path)),
                ("ntp", self.ntp.as_ref().is_some_and(|ntp| !ntp.is_empty()) && NTP_FILES.contains(&path)),
                ("caCertificates", !self.ca_certificates.is_empty() && is_certificate),
            ];
            if let Some((setting, _)) = settings.iter().find(|(_, manages)| *manages) {
                conflicts.push(format!(
                    "`host.files` and `host.{setting}` both manage `{path}`; remove one of them"
                ));
            }
        }
        conflicts
    }

    pub(crate) fn variables(&self, overlay_mtu: Option<u32>) -> Value {
        let proxy = self.proxy.clone().unwrap_or_default();
        let dns = self.dns.clone().unwrap_or_default();
        let file = |file: &HostFile| {
            format!("{} {} {}", file.mode, file.path, escape(file.content.as_deref().unwrap_or_default()))
        };
        let sysctl = |(key, value): (&String, &Value)| format!("{key} {}", plain_text(value));
        let certificates = &self.ca_certificates;
        json!({
            "httpProxy": proxy.http,
            "httpsProxy": proxy.https,
            "noProxy": proxy.no_proxy,
            "caCertificates": certificates.iter().map(|pem| escape(pem)).collect::<Value>(),
            "caDigest": (!certificates.is_empty()).then(|| Digest::of_json(certificates)),
            "dnsServers": dns.servers,
            "dnsSearch": dns.search,
            "ntp": self.ntp.as_deref().unwrap_or_default(),
            "mtu": self.mtu,
            "overlayMtu": overlay_mtu,
            "files": self.files.iter().map(file).collect::<Value>(),
            "sysctls": self.sysctls.iter().map(sysctl).collect::<Value>(),
            "kernelModules": self.kernel_modules,
            "packages": self.packages,
        })
    }
}

/// Encodes text as one word that `printf %b` decodes.
fn escape(text: &str) -> String {
    let mut word = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_graphic() && byte != b'\\' {
            word.push(char::from(byte));
        } else {
            let _ = write!(word, "\\0{byte:03o}");
        }
    }
    word
}
