//! Rules for the `host` section of a site or group.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::Validator;
use crate::document::Code;
use crate::document::path::Step;
use crate::host::HostConfig;

/// The most servers that the C library reads from `/etc/resolv.conf` (resolv.conf(5)).
const MAX_DNS_SERVERS: usize = 3;
pub(super) const CASTRUM_PATHS: [&str; 5] =
    ["/etc/castrum/", "/opt/castrum/", "/run/castrum", "/var/lib/castrum/", "/etc/systemd/system/castrum-"];

impl Validator<'_> {
    /// Checks the `host` section of the entry `name` of `sites` or `groups`.
    pub(super) fn host_settings(&mut self, section: &str, name: &str, host: &HostConfig) {
        let mut error = |steps: &[Step<'_>], message: &str, hint: &str| {
            let mut path = vec![Step::Key(section), Step::Key(name), Step::Key("host")];
            path.extend(steps);
            self.error(Code::BadValue, &path, message, hint);
        };

        let unset_proxy = host.proxy.as_ref().filter(|proxy| proxy.http.is_empty() && proxy.https.is_empty());
        if unset_proxy.is_some_and(|proxy| !proxy.no_proxy.is_empty()) {
            let hint = "add `http` or `https`; a group's `proxy` replaces the site's as a whole";
            error(&["proxy".into()], "`noProxy` has no effect without a proxy", hint);
        }

        if let Some(dns) = &host.dns
            && (dns.servers.len() > MAX_DNS_SERVERS || (dns.servers.is_empty() && dns.search.is_empty()))
        {
            let message = format!("`dns` needs 1 to {MAX_DNS_SERVERS} servers");
            error(&["dns".into()], &message, "list their addresses under `servers`");
        }
        for (index, server) in host.dns.iter().flat_map(|dns| &dns.servers).enumerate() {
            let is_local = |address: IpAddr| address.is_loopback() || address.is_unspecified();
            if server.parse().is_ok_and(is_local) {
                let message = format!("containers cannot reach the DNS server `{server}`");
                let hint =
                    "list the upstream servers, which `resolvectl dns` shows on a host with systemd-resolved";
                error(&["dns".into(), "servers".into(), index.into()], &message, hint);
            }
        }

        let mut paths = BTreeSet::new();
        for (index, file) in host.files.iter().enumerate() {
            let at = ["files".into(), index.into()];
            if file.content.is_some() == file.source.is_some() {
                error(&at, "a file needs exactly one of `content` and `source`", "set one of them");
            }
            if !paths.insert(&file.path) {
                error(&at, &format!("the file `{}` is listed twice", file.path), "remove one entry");
            }
            if CASTRUM_PATHS.iter().any(|prefix| file.path.starts_with(prefix)) {
                error(&at, &format!("the path `{}` is reserved for Castrum", file.path), "use another path");
            }
        }

        let is_line = |text: &str| !text.trim().is_empty() && !text.contains(char::is_control);
        for (key, value) in &host.sysctls {
            let at = ["sysctls".into(), key.as_str().into()];
            if !key.contains('.') {
                let message = format!("`{key}` is not the full name of a kernel parameter");
                error(&at, &message, "write it as `sysctl -a` prints it, such as `vm.swappiness`");
            }
            if !(value.is_i64() || value.is_u64() || value.as_str().is_some_and(is_line)) {
                let message = format!("the value of `{key}` must be a whole number or one line of text");
                error(&at, &message, "write it as `sysctl -n` prints it");
            }
        }
    }
}
