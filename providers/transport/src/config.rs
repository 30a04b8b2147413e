//! Reads the parts of `~/.ssh/config` that set a host's address, the login identity and host key
//! verification.
//!
//! As in OpenSSH, the first value wins, but key files accumulate. `Match` supports `all`, `host`,
//! `originalhost`, `user` and `localuser`; a block with another criterion never applies, because this module
//! executes no commands. `StrictHostKeyChecking` is ignored, because every policy is as strict as `yes`.
//!
//! The `ssh2-config` crate (0.9) cannot replace this module: it supports neither `Match` nor `%` tokens.

mod parser;

use std::path::{Path, PathBuf};

use self::parser::expand_home;
use crate::error::SshError;
use crate::pattern;

/// The settings of a user's SSH client.
#[derive(Debug, Clone, Default)]
pub struct ClientConfig {
    lines: Vec<Setting>,
    home: PathBuf,
    pub(crate) local_user: String,
}

/// One configuration line, which applies to a host if all `conditions` hold.
#[derive(Debug, Clone)]
struct Setting {
    /// The conditions of the enclosing `Host` or `Match` block, and of the blocks around each `Include`.
    conditions: Vec<Condition>,
    /// The `ssh_config` keyword, in lower case.
    keyword: String,
    arguments: Vec<String>,
}

/// A `Match` criterion, such as `user`, with its patterns. A condition without patterns never holds.
#[derive(Debug, Clone)]
struct Condition {
    criterion: String,
    patterns: Vec<String>,
}

/// The resolved configuration for one host. Fields are named after their `ssh_config` keywords.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostSettings {
    /// The address to connect to (`HostName`, else the name itself).
    pub host_name: String,
    pub port: Option<u16>,
    pub user: Option<String>,
    pub identity_files: Vec<PathBuf>,
    pub identities_only: bool,
    /// The ssh-agent socket. `None` keeps the default, and `Some(None)` disables ssh-agent.
    pub identity_agent: Option<Option<PathBuf>>,
    /// The jump hosts, in connection order.
    pub proxy_jump: Vec<String>,
    /// `ProxyCommand` is unsupported: routing to the host fails if it is set without `ProxyJump`.
    pub proxy_command: Option<String>,
    /// `UserKnownHostsFile` and `GlobalKnownHostsFile`.
    pub known_hosts: Vec<PathBuf>,
    pub host_key_alias: Option<String>,
}

impl ClientConfig {
    /// Reads `~/.ssh/config` and `/etc/ssh/ssh_config`.
    pub fn from_environment() -> Result<Self, SshError> {
        let home = std::env::home_dir().unwrap_or_default();
        let user = std::env::var("USER").or_else(|_| std::env::var("LOGNAME"));
        let files = [home.join(".ssh/config"), PathBuf::from("/etc/ssh/ssh_config")];
        Self::load(&files, &home, &user.unwrap_or_else(|_| "root".to_owned()))
    }

    /// Reads `files`. Earlier files take precedence, and missing files are skipped.
    pub fn load(files: &[PathBuf], home: &Path, local_user: &str) -> Result<Self, SshError> {
        let mut config = Self::parse("", home, local_user)?;
        for file in files {
            config.add_file(file, &[], 0)?;
        }
        Ok(config)
    }

    /// Parses `text` as if it were `~/.ssh/config`.
    pub fn parse(text: &str, home: &Path, local_user: &str) -> Result<Self, SshError> {
        let mut config = Self { lines: Vec::new(), home: home.to_owned(), local_user: local_user.to_owned() };
        config.add_text(text, &home.join(".ssh/config"), &[], 0)?;
        Ok(config)
    }

    /// Resolves the settings for host `name`. `user` is the login name, if it is already known.
    pub fn host(&self, name: &str, user: Option<&str>) -> HostSettings {
        let mut resolver = HostResolver { name, user, ..HostResolver::default() };
        let mut seen: Vec<&str> = Vec::new();
        for line in &self.lines {
            let is_settled = line.keyword != "identityfile" && seen.contains(&line.keyword.as_str());
            if !is_settled && line.conditions.iter().all(|condition| self.holds(condition, &resolver)) {
                resolver.apply(line);
                seen.push(&line.keyword);
            }
        }
        self.finish(resolver)
    }

    fn holds(&self, condition: &Condition, resolver: &HostResolver<'_>) -> bool {
        let host = Some(resolver.settings.host_name.as_str()).filter(|host| !host.is_empty());
        let text = match condition.criterion.as_str() {
            "host" => host.unwrap_or(resolver.name),
            "originalhost" => resolver.name,
            "user" => resolver.user.or(resolver.settings.user.as_deref()).unwrap_or(&self.local_user),
            _ => &self.local_user,
        };
        pattern::list_matches(condition.patterns.iter().map(String::as_str), text)
    }

    /// Fills in defaults, and expands `~` and `%` tokens.
    fn finish(&self, resolver: HostResolver<'_>) -> HostSettings {
        let mut settings = resolver.settings;
        settings.host_name = match settings.host_name.as_str() {
            "" => resolver.name.to_owned(),
            name => name.replace("%h", resolver.name).replace("%%", "%"),
        };
        let user = resolver.user.or(settings.user.as_deref()).unwrap_or(&self.local_user).to_owned();
        let port = settings.port.unwrap_or(22).to_string();
        let expand = |path: &Path| {
            let path = path.to_string_lossy();
            let tokens = [
                ("%h", settings.host_name.as_str()),
                ("%n", resolver.name),
                ("%p", &port),
                ("%r", &user),
                ("%u", &self.local_user),
                ("%d", &self.home.to_string_lossy()),
            ];
            let text =
                tokens.iter().fold(path.into_owned(), |text, (token, value)| text.replace(token, value));
            expand_home(&text.replace("%%", "%"), &self.home)
        };
        let user_files = resolver.user_known_hosts.unwrap_or_else(|| {
            ["known_hosts", "known_hosts2"].map(|name| self.home.join(".ssh").join(name)).into()
        });
        let global_files =
            resolver.global_known_hosts.unwrap_or_else(|| vec!["/etc/ssh/ssh_known_hosts".into()]);
        settings.known_hosts = user_files.iter().chain(&global_files).map(|path| expand(path)).collect();
        settings.identity_files = settings.identity_files.iter().map(|path| expand(path)).collect();
        settings.identity_agent =
            settings.identity_agent.as_ref().map(|socket| socket.as_deref().map(expand));
        settings
    }
}

/// Accumulates the settings that apply to one host.
#[derive(Default)]
struct HostResolver<'a> {
    name: &'a str,
    user: Option<&'a str>,
    settings: HostSettings,
    user_known_hosts: Option<Vec<PathBuf>>,
    global_known_hosts: Option<Vec<PathBuf>>,
}

impl HostResolver<'_> {
    fn apply(&mut self, line: &Setting) {
        let Some(first) = line.arguments.first() else { return };
        let settings = &mut self.settings;
        let paths =
            || line.arguments.iter().filter(|path| *path != "none").map(PathBuf::from).collect::<Vec<_>>();
        match line.keyword.as_str() {
            "hostname" => settings.host_name.clone_from(first),
            "port" => settings.port = first.parse().ok(),
            "user" => settings.user = Some(first.clone()),
            "identityfile" => settings.identity_files.extend(paths()),
            "identitiesonly" => settings.identities_only = first.eq_ignore_ascii_case("yes"),
            "identityagent" => {
                settings.identity_agent = match first.as_str() {
                    "none" => Some(None),
                    "SSH_AUTH_SOCK" => None,
                    path => Some(Some(PathBuf::from(path))),
                }
            }
            "proxyjump" if first != "none" => {
                settings.proxy_jump = first.split(',').map(|jump| jump.trim().to_owned()).collect();
            }
            "proxycommand" if first != "none" => settings.proxy_command = Some(line.arguments.join(" ")),
            "userknownhostsfile" => self.user_known_hosts = Some(paths()),
            "globalknownhostsfile" => self.global_known_hosts = Some(paths()),
            "hostkeyalias" => settings.host_key_alias = Some(first.clone()),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOME: &str = "/home/me";

    fn host(text: &str, name: &str) -> HostSettings {
        ClientConfig::parse(text, Path::new(HOME), "me").unwrap().host(name, None)
    }

    #[test]
    fn first_matching_value_wins_except_that_key_files_accumulate() {
        let text = "Host web* !web9\n  HostName=%h.example.org\n  Port 2222\n  IdentityFile \"~/.ssh/my key\"\n\
                    Host *\n  Port 22\n  User=any # comment\n  IdentityFile %d/.ssh/%u-%r@%n\n  IdentitiesOnly yes\n";
        let web = host(text, "web1");
        assert_eq!(
            (web.host_name.as_str(), web.port, web.user.as_deref()),
            ("web1.example.org", Some(2222), Some("any"))
        );
        let files = ["/home/me/.ssh/my key", "/home/me/.ssh/me-any@web1"].map(PathBuf::from);
        assert_eq!(web.identity_files, files);
        assert!(web.identities_only);
        assert_eq!(host(text, "web9").port, Some(22));
    }

    #[test]
    fn match_blocks_apply_only_when_all_their_criteria_do() {
        let text = "Host short\n HostName long.example.org\nMatch host *.example.org user me\n Port 1\n\
                    Match exec \"touch /tmp/never\"\n Port 2\nMatch originalhost other\n Port 3\nMatch all\n Port 4\n";
        assert_eq!(host(text, "short").port, Some(1));
        assert_eq!(host(text, "other").port, Some(3));
        assert_eq!(host(text, "third").port, Some(4));
    }

    #[test]
    fn host_block_sets_known_hosts_files_ssh_agent_and_jump_hosts() {
        let text = "Host a\n UserKnownHostsFile /x/a ~/b\n HostKeyAlias c\n IdentityAgent none\n ProxyJump p,q\n\
                    StrictHostKeyChecking no\n";
        let a = host(text, "a");
        let files = ["/x/a", "/home/me/b", "/etc/ssh/ssh_known_hosts"].map(PathBuf::from);
        assert_eq!(a.known_hosts, files);
        assert_eq!((a.identity_agent, a.host_key_alias.as_deref()), (Some(None), Some("c")));
        assert_eq!(a.proxy_jump, ["p", "q"]);
        assert_eq!(host(text, "b").known_hosts[0], Path::new("/home/me/.ssh/known_hosts"));
    }

    #[test]
    fn included_files_apply_only_to_hosts_of_the_enclosing_block() {
        let dir = tempfile::tempdir().unwrap();
        let ssh = dir.path().join(".ssh");
        std::fs::create_dir_all(ssh.join("conf.d")).unwrap();
        std::fs::write(ssh.join("config"), "Host in*\n Include conf.d/*.conf\nHost *\n Port 9\n").unwrap();
        std::fs::write(ssh.join("conf.d/1.conf"), "Port 7\nHost inner\n User one\n").unwrap();
        std::fs::write(ssh.join("conf.d/2.conf"), "User two\n").unwrap();
        let config = ClientConfig::load(&[ssh.join("config")], dir.path(), "me").unwrap();
        let at = |name| (config.host(name, None).port, config.host(name, None).user);
        assert_eq!(at("inner"), (Some(7), Some("one".to_owned())));
        assert_eq!(at("inside"), (Some(7), Some("two".to_owned())));
        assert_eq!(at("outside"), (Some(9), None));
        std::fs::write(ssh.join("config"), "Include config\n").unwrap();
        let endless = ClientConfig::load(&[ssh.join("config")], dir.path(), "me").unwrap_err();
        assert!(endless.to_string().contains("too deep"), "{endless}");
    }

    #[test]
    fn invalid_config_is_rejected_with_its_file_and_line() {
        for text in ["Port ssh\n", "\nUser \"me\n", "Host a\n HostName\n"] {
            let error = ClientConfig::parse(text, Path::new(HOME), "me").unwrap_err();
            assert!(error.to_string().starts_with("/home/me/.ssh/config:"), "{error}");
        }
    }
}
