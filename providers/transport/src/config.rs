//! Reads the parts of `~/.ssh/config` that set a host's address, the login identity and host key
//! verification.
//!
//! As in OpenSSH, the first value wins, but key files accumulate. This module evaluates `Host`, `Include`, and
//! `Match` with `all`, `host`, `originalhost`, `user` and `localuser`, so that most users need no `ssh` program
//! and no process per host. It leaves any other configuration to the system's `ssh -G`.
//! `StrictHostKeyChecking` is ignored, because every policy is as strict as `yes`.
//!
//! The `ssh2-config` crate (0.9) cannot replace this module: it supports neither `Match` nor `%` tokens.

mod openssh;
mod parser;

use std::path::{Path, PathBuf};

use self::openssh::OpenSsh;
use self::parser::expand_home;
use crate::error::{SshError, read_if_exists};
use crate::pattern;

/// The settings of a user's SSH client.
#[derive(Debug, Clone, Default)]
pub struct ClientConfig {
    lines: Vec<Setting>,
    home: PathBuf,
    pub(crate) local_user: String,
    /// The `FILE:LINE` of a line that only OpenSSH can evaluate, such as `Match exec`.
    needs_openssh: Option<String>,
    /// The `ssh` that reads the same configuration. `None` if it cannot, as for a configuration in memory.
    openssh: Option<OpenSsh>,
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

/// A `Match` criterion, such as `user`, with its patterns. A `Host` line has the criterion `alias`.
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
    pub certificate_files: Vec<PathBuf>,
    pub identities_only: bool,
    /// The ssh-agent socket. `None` keeps the default, and `Some(None)` disables ssh-agent.
    pub identity_agent: Option<Option<PathBuf>>,
    /// The jump hosts, in connection order.
    pub proxy_jump: Vec<String>,
    /// The command line, with its tokens expanded. Never set together with `proxy_jump`.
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
        let config = Self::load(&files, &home, &user.unwrap_or_else(|_| "root".to_owned()))?;
        Ok(Self { openssh: Some(OpenSsh::default()), ..config })
    }

    /// Reads `files`. Earlier files take precedence, and missing files are skipped.
    pub fn load(files: &[PathBuf], home: &Path, local_user: &str) -> Result<Self, SshError> {
        let mut config = Self::parse("", home, local_user)?;
        if let [file] = files {
            config.openssh = Some(OpenSsh::with_file(file));
        }
        for file in files {
            config.add_text(&read_if_exists(file)?, file, &[], 0)?;
        }
        Ok(config)
    }

    /// Parses `text` as if it were `~/.ssh/config`.
    pub fn parse(text: &str, home: &Path, local_user: &str) -> Result<Self, SshError> {
        let mut config = Self { home: home.to_owned(), local_user: local_user.to_owned(), ..Self::default() };
        config.add_text(text, &home.join(".ssh/config"), &[], 0)?;
        Ok(config)
    }

    /// Resolves the settings for host `name`. `user` and `port`, if given, override the configuration.
    pub fn host(&self, name: &str, user: Option<&str>, port: Option<u16>) -> Result<HostSettings, SshError> {
        let evaluated;
        let lines = if let Some(location) = &self.needs_openssh {
            check_shell_safe(name, user)?;
            let openssh = self.openssh.as_ref().ok_or_else(|| "the configuration is not one file".to_owned());
            evaluated = openssh.and_then(|ssh| ssh.settings(name, user, port)).map_err(|reason| {
                let reason = format!("this line needs `ssh -G {name}`, which failed: {reason}");
                SshError::Config { location: location.clone(), reason }
            })?;
            &evaluated
        } else {
            &self.lines
        };

        let mut resolver = HostResolver { name, ..HostResolver::default() };
        resolver.settings.user = user.map(str::to_owned);
        resolver.settings.port = port;
        let mut seen: Vec<&str> = Vec::new();
        for line in lines {
            let accumulates = matches!(line.keyword.as_str(), "identityfile" | "certificatefile");
            let is_settled = !accumulates && seen.contains(&line.keyword.as_str());
            if !is_settled && line.conditions.iter().all(|condition| self.holds(condition, &resolver)) {
                resolver.apply(line);
                seen.push(&line.keyword);
                // The first of `ProxyCommand` and `ProxyJump` wins, except that `ProxyJump none` allows a command.
                if line.keyword == "proxycommand" || !resolver.settings.proxy_jump.is_empty() {
                    seen.extend(["proxycommand", "proxyjump"]);
                }
            }
        }

        if resolver.settings.proxy_command.is_some() {
            check_shell_safe(name, user)?;
        }
        Ok(self.finish(resolver))
    }

    fn holds(&self, condition: &Condition, resolver: &HostResolver<'_>) -> bool {
        let patterns = condition.patterns.iter().map(String::as_str);
        let user = resolver.settings.user.as_deref().unwrap_or(&self.local_user);
        match condition.criterion.as_str() {
            "host" => pattern::list_matches(patterns, resolver.host_name()),
            "originalhost" => pattern::list_matches(patterns, resolver.name),
            "alias" => pattern::list_matches_case(patterns, resolver.name),
            "user" => pattern::list_matches_case(patterns, user),
            _ => pattern::list_matches_case(patterns, &self.local_user),
        }
    }

    /// Fills in defaults, and expands `~`, `%` tokens and environment variables.
    fn finish(&self, resolver: HostResolver<'_>) -> HostSettings {
        let host_name = resolver.host_name();
        // The zone of an IPv6 address is an interface name, in which case matters.
        let host_name = if host_name.contains(':') { host_name.to_owned() } else { host_name.to_lowercase() };
        let mut settings = resolver.settings;

        let port = settings.port.unwrap_or(22).to_string();
        let home = self.home.to_string_lossy();
        let tokens = [
            ('h', host_name.as_str()),
            ('n', resolver.name),
            ('k', settings.host_key_alias.as_deref().unwrap_or(resolver.name)),
            ('p', &port),
            ('r', settings.user.as_deref().unwrap_or(&self.local_user)),
            ('u', &self.local_user),
            ('d', &home),
        ];
        let expand = |path: &Path| {
            expand_home(&expand_variables(&expand_tokens(&path.to_string_lossy(), &tokens)), &self.home)
        };

        let user_files = resolver.user_known_hosts.unwrap_or_else(|| {
            ["known_hosts", "known_hosts2"].map(|name| self.home.join(".ssh").join(name)).into()
        });
        let global_files =
            resolver.global_known_hosts.unwrap_or_else(|| vec!["/etc/ssh/ssh_known_hosts".into()]);
        settings.known_hosts = user_files.iter().chain(&global_files).map(|path| expand(path)).collect();

        for path in settings.identity_files.iter_mut().chain(&mut settings.certificate_files) {
            *path = expand(path);
        }
        settings.identity_agent =
            settings.identity_agent.as_ref().map(|socket| socket.as_deref().map(expand));
        settings.proxy_command = settings.proxy_command.as_ref().map(|line| expand_tokens(line, &tokens));
        for jump in &mut settings.proxy_jump {
            *jump = expand_tokens(jump, &tokens);
        }
        settings.host_name = host_name;
        settings
    }
}

/// Refuses names that a shell would interpret, because `ProxyCommand` and `Match exec` insert them unquoted.
fn check_shell_safe(name: &str, user: Option<&str>) -> Result<(), SshError> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-:@%+".contains(c);
    match [name].into_iter().chain(user).find(|word| word.starts_with('-') || !word.chars().all(is_plain)) {
        None => Ok(()),
        Some(word) => Err(SshError::Config {
            location: format!("host `{name}`"),
            reason: format!("`{word}` is not safe in a shell command; use a `Host` alias in `~/.ssh/config`"),
        }),
    }
}

/// Replaces `%%` and the given `%` tokens in one pass. Other tokens are kept.
fn expand_tokens(text: &str, tokens: &[(char, &str)]) -> String {
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('%') {
        let token = tokens.iter().chain(&[('%', "%")]).find(|(letter, _)| after.starts_with(*letter));
        expanded.extend([before, token.map_or("%", |(_, value)| *value)]);
        rest = &after[usize::from(token.is_some())..];
    }
    expanded + rest
}

/// Replaces `${NAME}` with the environment variable. An unset one is kept, so that errors show its name.
fn expand_variables(text: &str) -> String {
    let names = text.split("${").skip(1).filter_map(|rest| Some(rest.split_once('}')?.0));
    names.fold(text.to_owned(), |text, name| match std::env::var(name) {
        Ok(value) => text.replace(&format!("${{{name}}}"), &value),
        Err(_) => text,
    })
}

/// Accumulates the settings that apply to one host.
#[derive(Default)]
struct HostResolver<'a> {
    name: &'a str,
    settings: HostSettings,
    user_known_hosts: Option<Vec<PathBuf>>,
    global_known_hosts: Option<Vec<PathBuf>>,
}

impl HostResolver<'_> {
    fn host_name(&self) -> &str {
        if self.settings.host_name.is_empty() { self.name } else { &self.settings.host_name }
    }

    fn apply(&mut self, line: &Setting) {
        let Some(first) = line.arguments.first() else { return };
        let settings = &mut self.settings;
        let paths =
            || line.arguments.iter().filter(|path| *path != "none").map(PathBuf::from).collect::<Vec<_>>();
        match line.keyword.as_str() {
            "hostname" => settings.host_name = expand_tokens(first, &[('h', self.name)]),
            "port" if settings.port.is_none() => settings.port = first.parse().ok(),
            "user" if settings.user.is_none() => settings.user = Some(first.clone()),
            "identityfile" => settings.identity_files.extend(paths()),
            "certificatefile" => settings.certificate_files.extend(paths()),
            "identitiesonly" => settings.identities_only = matches!(&*first.to_lowercase(), "yes" | "true"),
            "identityagent" => {
                settings.identity_agent = match first.as_str() {
                    "none" => Some(None),
                    "SSH_AUTH_SOCK" => None,
                    name if name.starts_with('$') && !name.starts_with("${") => {
                        Some(std::env::var_os(&name[1..]).map(PathBuf::from))
                    }
                    path => Some(Some(PathBuf::from(path))),
                }
            }
            "proxyjump" if first != "none" => {
                settings.proxy_jump = first.split(',').map(|jump| jump.trim().to_owned()).collect();
            }
            "proxycommand" if first != "none" => settings.proxy_command = Some(first.clone()),
            "userknownhostsfile" => self.user_known_hosts = Some(paths()),
            "globalknownhostsfile" => self.global_known_hosts = Some(paths()),
            "hostkeyalias" => settings.host_key_alias = Some(first.to_lowercase()),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOME: &str = "/home/me";

    fn host(text: &str, name: &str) -> HostSettings {
        ClientConfig::parse(text, Path::new(HOME), "me").unwrap().host(name, None, None).unwrap()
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
                    Match localuser you\n Port 2\nMatch originalhost other\n Port 3\nMatch all\n Port 4\n";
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
        let at = |name| config.host(name, None, None).map(|host| (host.port, host.user)).unwrap();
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
