//! Tests that configurations and keys that work with OpenSSH's client also work here.

use std::path::Path;
use std::time::{Duration, Instant};

use castrum_transport::{
    Auth, ClientConfig, HostKeyPolicy, Limits, Pool, RouteRequest, Session, SshError, SshErrorKind,
};

use crate::support::{Agent, KeyPair, Server, Setup, TIMEOUT, run};

/// Logs in to the alias `box`. `text` precedes the settings that describe `server`, whose directory is `~`.
async fn login(server: &Server, text: &str, auth: Auth) -> Result<Session, SshError> {
    std::fs::write(server.path("known"), format!("* {}\n", server.host.public_line())).unwrap();
    let text = format!(
        "{text}\nHost *\n HostName 127.0.0.1\n Port {}\n User root\n UserKnownHostsFile ~/known\n",
        server.port
    );
    let config = ClientConfig::parse(&text, server.dir.path(), "unused")?;
    let request = RouteRequest { name: "box".into(), port: None, user: None, auth, policy: None };
    Pool::default().session(&config.route(&request)?, TIMEOUT).await
}

#[test]
fn settings_equal_those_of_ssh_g() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path();
    let file = dir.path().join("config");
    std::fs::create_dir(home.join("conf.d")).unwrap();
    std::fs::write(home.join("conf.d/a.conf"), "Port 7\nHost db\n User included\n").unwrap();
    let local_user = run(&["id", "-un"]);
    for text in [
        "Host web* !web9\n HostName=%h.Example.ORG\n Port = 2222\nHost *\n Port 1\n User first.last # comment",
        "Host WEB1\n Port 2\nHost web1,db\n Port 3\nHost ?b\n Port 4",
        "hOsT \"web1\" 'db'\n\tuser 'me@corp.example'\n HostKeyAlias Shared\n IdentitiesOnly true",
        "IdentityFile \"/k/a b\"\nHost db\n IdentityFile /k/c\\ d\n IdentityFile '/k/e f'\n CertificateFile /k/g",
        "Host web1\n ProxyCommand sh -c \"nc  'a b' 22\" # kept\nHost *\n ProxyJump gate",
        "Host web1\n ProxyJump ops@gate:2200,inner\nHost *\n ProxyCommand=nc gate 22",
        "Host web1\n ProxyCommand none\nHost *\n ProxyJump gate",
        "Host web1\n ProxyJump none\nHost *\n ProxyJump gate",
        "Host web*\n HostName %h.corp\nMatch host web1.corp\n Port 5\nMatch originalhost db,web9\n Port 6",
        "User First_Last\nMatch user first_last\n Port 2\nMatch user First_* host db\n Port 3\nMatch all\n Port 4",
        "Host db web9\n Include DIR/conf.d/*.conf\n User after\nHost *\n Port 9",
        // The system's `ssh` evaluates the remaining files.
        "Include DIR/*.d/[a-c].conf",
        "Match exec \"test %h = db\"\n Port 8\n IdentityFile \"/k/a b\"\n ProxyCommand nc 'a  b' 22",
        "Match !host db\n ProxyJump ops@[fd00::1]:2200",
        "Host db\n HostName db.corp\nMatch final host *.corp\n User late",
        "CanonicalizeHostname yes\nHost db\n HostName 10.0.0.1\nHost web*\n HostName 10.0.0.2\nHost 10.*.1\n Port 10",
    ] {
        std::fs::write(&file, text.replace("DIR", home.to_str().unwrap()) + "\n").unwrap();
        let config = ClientConfig::load(std::slice::from_ref(&file), home, local_user.trim()).unwrap();
        for name in ["web1", "web9", "db"] {
            let expected = run(&["ssh", "-G", "-F", file.to_str().unwrap(), name]);
            let ours = config.host(name, None, None).unwrap();
            let paths = |paths: &[std::path::PathBuf]| {
                paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(",")
            };
            for (keyword, value) in [
                ("hostname", ours.host_name),
                ("port", ours.port.unwrap_or(22).to_string()),
                ("user", ours.user.unwrap_or_else(|| local_user.trim().to_owned())),
                ("identityfile", paths(&ours.identity_files)),
                ("certificatefile", paths(&ours.certificate_files)),
                ("identitiesonly", if ours.identities_only { "yes" } else { "no" }.to_owned()),
                ("hostkeyalias", ours.host_key_alias.unwrap_or_default()),
                ("proxyjump", ours.proxy_jump.join(",")),
                ("proxycommand", ours.proxy_command.unwrap_or_default()),
            ] {
                let values =
                    expected.lines().filter_map(|line| line.strip_prefix(keyword)?.strip_prefix(' '));
                let values: Vec<_> = values.filter(|value| !value.starts_with("~/.ssh/id_")).collect();
                assert_eq!(value, values.join(","), "`{keyword}` of `{name}` in:\n{text}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_command_carries_the_session_and_ends_with_it() {
    let server = Server::start();
    let script = server.path("proxy");
    let record = server.path("record");
    let port = server.port;
    // The script outlives its pipes, so only a signal ends it. It first writes more than a pipe holds to stderr.
    let body = format!(
        "echo $$ \"$@\" >{}\nhead -c 200000 /dev/zero >&2\nexec 3<>/dev/tcp/127.0.0.1/{port} 4<&0\n\
         cat <&3 &\ncat <&4 >&3 &\nexec sleep 60\n",
        record.display()
    );
    std::fs::write(&script, body).unwrap();
    let proxy = format!("HostName hidden.invalid\n ProxyCommand bash {} %h %p %r %n %%h", script.display());
    for (text, name) in [
        (format!("Host box\n {proxy}"), "box"),
        (format!("Host box\n ProxyJump gate\nHost gate\n {proxy}"), "gate"),
    ] {
        let auth = Auth::default().with_files([server.client.0.clone()]);
        let session = login(&server, &text, auth).await.unwrap();
        assert_eq!(&session.check("echo ok", (), &Limits::default()).await.unwrap().stdout[..], b"ok\n");
        let recorded = std::fs::read_to_string(&record).unwrap();
        let (pid, arguments) = recorded.trim().split_once(' ').unwrap();
        assert_eq!(arguments, format!("hidden.invalid {port} root {name} %h"));
        drop(session);
        let until = Instant::now() + TIMEOUT;
        // The link disappears when the process exits, even before it is reaped.
        while Path::new(&format!("/proc/{pid}/exe")).exists() {
            assert!(Instant::now() < until, "the command outlived the session");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_proxy_command_reports_its_stderr() {
    for command in ["echo token expired >&2", "echo token expired >&2; exec sleep 60"] {
        let text = format!("ProxyCommand sh -c '{command}'");
        let config = ClientConfig::parse(&text, Path::new("/nonexistent"), "me").unwrap();
        let request =
            RouteRequest { name: "box".into(), port: None, user: None, auth: Auth::default(), policy: None };
        let error = Pool::default()
            .session(&config.route(&request).unwrap(), Duration::from_secs(2))
            .await
            .unwrap_err();
        assert_eq!(error.kind(), SshErrorKind::Unreachable);
        assert!(error.to_string().ends_with("token expired"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn public_key_file_selects_an_agent_key() {
    let server = Server::with(&Setup { config: "MaxAuthTries 2\n".into(), ..Setup::default() });
    let others = ["a", "b", "c"].map(|name| KeyPair::new(server.path(name), "ed25519", ""));
    let agent = Agent::with(&[&others[0], &others[1], &others[2], &server.client]);
    std::fs::remove_file(&server.client.0).unwrap();
    run(&["chmod", "644", server.path("client.pub").to_str().unwrap()]);
    for file in ["client.pub", "client"] {
        for only in ["yes", "no"] {
            let text = format!(
                "IdentityFile ~/{file}\nIdentitiesOnly {only}\nIdentityAgent {}",
                agent.socket().display()
            );
            login(&server, &text, Auth::default()).await.unwrap();
        }
    }
    let text = "IdentityFile ~/client.pub\nIdentityFile ~/typo";
    let error = login(&server, text, Auth::default()).await.unwrap_err().to_string();
    assert!(
        error.contains("client.pub: not in ssh-agent") && error.contains("typo: No such file"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rsa_user_keys_work_in_every_format_and_rsa_host_keys_with_both_hashes() {
    let dir = tempfile::tempdir().unwrap();
    let [host, user] = ["host", "user"].map(|name| KeyPair::new(dir.path().join(name), "rsa", ""));
    let files = ["RFC4716", "PEM", "PKCS8"].map(|format| {
        let file = dir.path().join(format!("{format}.pem"));
        std::fs::copy(&user.0, &file).unwrap();
        run(&["ssh-keygen", "-q", "-p", "-P", "", "-N", "", "-m", format, "-f", file.to_str().unwrap()]);
        file
    });
    for hash in ["rsa-sha2-512", "rsa-sha2-256"] {
        let config = format!("HostKey {}\nHostKeyAlgorithms {hash}\n", host.0.display());
        let server = Server::with(&Setup { config, ..Setup::default() });
        std::fs::write(server.path("authorized_keys"), user.public_line()).unwrap();
        for file in &files {
            let auth = Auth::default().with_files([file.clone()]);
            let policy = HostKeyPolicy::Pinned(vec![host.public()]);
            let result = Session::connect(&server.target(), &auth, policy, TIMEOUT).await;
            assert!(result.is_ok(), "{hash}, {}: {result:?}", file.display());
        }
    }
}

/// Each algorithm depends on a feature of `russh`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_that_offer_only_one_algorithm_are_reached() {
    for config in [
        "Ciphers aes256-gcm@openssh.com",
        "Ciphers chacha20-poly1305@openssh.com",
        "Ciphers aes128-ctr",
        "Ciphers aes128-gcm@openssh.com",
        "Ciphers aes256-ctr\nMACs hmac-sha2-512-etm@openssh.com",
        "KexAlgorithms diffie-hellman-group14-sha256",
        "KexAlgorithms diffie-hellman-group16-sha512",
    ] {
        let server = Server::with(&Setup { config: format!("{config}\n"), ..Setup::default() });
        let result = login(&server, "", server.auth()).await;
        assert!(result.is_ok(), "{config}: {result:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_certificates_work_with_key_files_and_agent_keys() {
    for algorithm in ["ed25519", "ecdsa", "rsa"] {
        log_in_with_certificate(algorithm).await;
    }
}

async fn log_in_with_certificate(algorithm: &str) {
    let server = Server::start();
    let ca = &server.client;
    let key = KeyPair::new(server.path("key"), algorithm, "");
    let agent = Agent::with(&[&key]);
    std::fs::write(server.path("authorized_keys"), format!("cert-authority {}", ca.public_line())).unwrap();
    let public = server.path("key.pub");
    run(&[
        "ssh-keygen",
        "-q",
        "-s",
        ca.0.to_str().unwrap(),
        "-I",
        "me",
        "-n",
        "root",
        public.to_str().unwrap(),
    ]);
    login(&server, "IdentityFile ~/key", Auth::default()).await.unwrap();
    std::fs::rename(server.path("key-cert.pub"), server.path("signed")).unwrap();
    login(&server, "IdentityFile ~/key", Auth::default()).await.unwrap_err();
    login(&server, "CertificateFile ~/signed", Auth::default().with_agent(agent.socket())).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_names_may_contain_dots_capitals_and_a_domain() {
    let server = Server::start();
    run(&["chmod", "644", server.path("authorized_keys").to_str().unwrap()]);
    run(&["chmod", "755", server.dir.path().to_str().unwrap()]);
    let admin = login(&server, "", server.auth()).await.unwrap();
    for (user, id) in ["first.last", "First_Last", "user@corp.example"].into_iter().zip(61_000..) {
        let entry = format!("{user}:*:{id}:{id}::/:/bin/sh\n");
        admin.check("cat >>/etc/passwd", entry, &Limits::default()).await.unwrap();
        let session = login(&server, &format!("User {user}"), server.auth()).await.unwrap();
        let output = session.check("id -un", (), &Limits::default()).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), user);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_certificate_must_be_current_for_this_host_and_from_a_trusted_authority() {
    let dir = tempfile::tempdir().unwrap();
    let [ca, other, host] =
        ["ca", "other", "host"].map(|name| KeyPair::new(dir.path().join(name), "ecdsa", ""));
    let trusted = format!("@cert-authority * {}\n", ca.public_line());
    let revoked = |key: &KeyPair| format!("{trusted}@revoked * {}", key.public_line());
    let elsewhere =
        format!("@cert-authority db {}\n@cert-authority * {}", ca.public_line(), other.public_line());

    for (options, known, config, refusal) in [
        ("-h -n 127.0.0.1", &trusted, "", None),
        ("-h -n web", &trusted, "HostKeyAlias web", None),
        ("-h -n web", &format!("{trusted}* {}", host.public_line()), "", None),
        ("-h -n web", &trusted, "", Some("valid for `web`, but not for `127.0.0.1`")),
        ("-h -n 127.0.0.1 -V -2d:-1d", &trusted, "", Some("has expired")),
        ("-h -n 127.0.0.1 -V +1d:+2d", &trusted, "", Some("not valid yet")),
        ("-h -n 127.0.0.1 -O critical:unknown", &trusted, "", Some("critical options")),
        ("-n 127.0.0.1", &trusted, "", Some("user certificate")),
        ("-h -n 127.0.0.1", &elsewhere, "", Some("not trusted")),
        ("-h -n 127.0.0.1", &revoked(&ca), "", Some("is revoked")),
        ("-h -n 127.0.0.1", &revoked(&host), "", Some("is revoked")),
    ] {
        let key = host.0.display();
        run(&["sh", "-c", &format!("ssh-keygen -q -s {} -I host {options} {key}.pub", ca.0.display())]);
        let sshd_config = format!("HostKey {key}\nHostCertificate {key}-cert.pub\n");
        let server = Server::with(&Setup { config: sshd_config, ..Setup::default() });
        std::fs::write(server.path("authorities"), known).unwrap();

        let config = format!("UserKnownHostsFile ~/authorities\n{config}");
        match (login(&server, &config, server.auth()).await, refusal) {
            (Ok(_), None) => {}
            (Err(error), Some(reason)) if error.to_string().contains(reason) => {
                assert_eq!(error.kind(), SshErrorKind::HostKey);
            }
            (result, _) => panic!("`{options}`: expected the refusal {refusal:?}, but got {result:?}"),
        }
    }
}
