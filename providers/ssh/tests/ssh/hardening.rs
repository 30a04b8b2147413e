//! Tests the provider on hosts that were set up by a hardening guide.

use std::os::unix::fs::PermissionsExt as _;

use castrum_model::names::Role;
use castrum_model::network::{PortRange, Protocol};
use castrum_model::resource::{ExistingMachine, FirewallRule, TrafficSource};
use castrum_provider::{FailureClass, Provider, RemoveOutcome};

use crate::claims::{OURS, machine, path, site};
use crate::support::Server;

/// Adds a user with passwordless sudo under the sudoers `defaults`, and returns the host with that user.
fn add_user(server: &Server, defaults: &str) -> ExistingMachine {
    std::fs::set_permissions(server.dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    server.shell(&format!(
        "useradd --password '*' --shell /bin/bash --create-home --home-dir /var/lib/deploy deploy
         echo 'umask 077' >/var/lib/deploy/.bashrc
         printf '%s\\n' 'Defaults {defaults}' 'deploy ALL=(ALL) NOPASSWD:ALL' >/etc/sudoers.d/deploy"
    ));
    ExistingMachine { user: Some("deploy".to_owned()), ..machine(server) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_scripts_share_one_login_behind_ufw_limit() {
    let server = Server::behind_ufw_limit();
    let (ssh, requests) = site(OURS, &[machine(&server)]);

    ssh.preflight(&[]).await;
    ssh.ensure(&requests[0]).await.unwrap();
    for _ in 0..6 {
        let observed = ssh.observe().await;
        assert!(observed.resources[&path(1)].ready, "{observed:?}");
    }
    assert_eq!(ssh.remove(&path(1)).await.unwrap(), RemoveOutcome::Removed);

    assert_eq!(server.logins(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ufw_limit_opens_the_ssh_port_and_is_a_warning_on_another() {
    let server = Server::behind_ufw_limit();
    server.shell("ufw limit 443; ufw allow 80,443/tcp; ufw limit 80/tcp; ufw route allow to 0.0.0.0/0");
    let (mut ssh, _) = site(OURS, &[machine(&server)]);
    let rules = [22, 80, 443].map(|port| FirewallRule {
        to: Role::Master,
        from: TrafficSource::Anywhere,
        ports: PortRange { protocol: Protocol::Tcp, first: port, last: port },
    });
    ssh.hosts.firewall_rules.insert(path(1), rules.into());

    let mut findings = ssh.preflight(&[]).await;
    findings.retain(|finding| finding.message.contains("ufw"));
    let [only] = &findings[..] else { panic!("{findings:?}") };
    assert!(only.is_warning && only.message.contains("sixth connection to port 443/tcp"), "{only}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strict_umask_does_not_apply_to_the_directories_of_a_claim() {
    let server = Server::start();
    let (ssh, requests) = site(OURS, &[add_user(&server, "use_pty, umask=0077")]);

    ssh.ensure(&requests[0]).await.unwrap();
    assert_eq!(server.shell("stat -c %a /etc/castrum"), "755\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requiretty_is_a_permanent_failure_with_its_fix() {
    let server = Server::start();
    let (ssh, _) = site(OURS, &[add_user(&server, "requiretty")]);

    let failure = ssh.preflight(&[]).await.remove(0);
    assert_eq!(failure.class, FailureClass::Denied);
    assert!(failure.hint.unwrap().contains("!requiretty"));
}
