//! Tests claiming and releasing hosts against real `sshd` processes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use castrum_config::stack::{Stack, container_ranges};
use castrum_config::{check, document, stacks};
use castrum_model::names::{ClusterId, ResourcePath, Role};
use castrum_model::network::{Port, Protocol};
use castrum_model::os::Architecture;
use castrum_model::preflight::{Conflict, Sign};
use castrum_model::resource::{ExistingMachine, Size};
use castrum_provider::{
    Attachments, Change, EnsureRequest, FailureClass, MachineSpec, PowerState, Provider, RemoveOutcome,
    ResourceSpec,
};
use castrum_provider_ssh::{ExistingHosts, SshOptions, SshProvider};
use castrum_transport::{Auth, ClientConfig, Limits, Session};

use crate::support::{KeyPair, Server, Setup, TIMEOUT};

pub const OURS: [u8; 6] = [1; 6];
const THEIRS: [u8; 6] = [2; 6];

pub fn path(number: usize) -> ResourcePath {
    format!("here/machine/masters-{number}").parse().unwrap()
}

pub fn machine(server: &Server) -> ExistingMachine {
    ExistingMachine {
        address: server.address.clone(),
        node_name: None,
        private_address: None,
        public_address: None,
        port: Some(server.port),
        user: Some("root".into()),
        key: Some(server.client.0.to_str().unwrap().to_owned()),
        host_key: Some(server.host.public_line()),
    }
}

fn spec(number: usize, machine: ExistingMachine) -> ResourceSpec {
    ResourceSpec::Machine(Box::new(MachineSpec {
        architecture: Architecture::Amd64,
        node: format!("masters-{number}").parse().unwrap(),
        role: Role::Master,
        size: Size { cpus: 1, memory_mib: 512, disk_gib: 4 },
        disks: Vec::new(),
        zone: None,
        image: None,
        open_ports: Vec::new(),
        existing: Some(machine),
        attached: Attachments::default(),
        settings: [].into(),
        group_settings: [].into(),
        host: None,
    }))
}

fn options() -> SshOptions {
    let config = ClientConfig::parse("", Path::new("/nonexistent"), "root").unwrap();
    SshOptions { connect: Duration::from_secs(5), ..SshOptions::new(config, Auth::default()) }
}

fn provider(
    cluster: ClusterId,
    machines: BTreeMap<ResourcePath, ExistingMachine>,
    options: SshOptions,
) -> SshProvider {
    SshProvider { cluster, hosts: ExistingHosts { machines, ..ExistingHosts::default() }, options }
}

pub fn site(cluster: [u8; 6], machines: &[ExistingMachine]) -> (SshProvider, Vec<EnsureRequest>) {
    let specs =
        machines.iter().enumerate().map(|(at, machine)| (path(at + 1), spec(at + 1, machine.clone())));
    let resources: BTreeMap<_, _> = specs.collect();
    let declared = (1..).map(path).zip(machines.iter().cloned()).collect();
    let requests = |(path, spec)| EnsureRequest { path, spec, user_data: None };
    (
        provider(ClusterId::from_bytes(cluster), declared, options()),
        resources.into_iter().map(requests).collect(),
    )
}

async fn session(server: &Server) -> Session {
    Session::connect(&server.target(), &server.auth(), server.pinned(), TIMEOUT).await.unwrap()
}

async fn shell(session: &Session, script: &str) -> String {
    let output = session.check(script, (), &Limits::default()).await.unwrap();
    String::from_utf8(output.stdout.to_vec()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claimed_host_cannot_be_seen_claimed_or_released_by_another_cluster() {
    let server = Server::start();
    let (ours, requests) = site(OURS, &[machine(&server)]);
    let (mut theirs, others) = site(THEIRS, &[machine(&server)]);
    assert!(ours.observe().await.resources.is_empty(), "an unclaimed host is not listed");

    let created = ours.ensure(&requests[0]).await.unwrap();
    assert_eq!((created.change, created.resource.ready), (Change::Created, true));
    assert_eq!(created.resource.spec, Some(requests[0].spec.digest()));
    let observed = created.resource.machine.clone().unwrap();
    assert_eq!((observed.address, observed.power), (Some("127.0.0.1".parse().unwrap()), PowerState::On));
    let again = ours.ensure(&requests[0]).await.unwrap();
    assert_eq!(again.change, Change::Unchanged);
    assert_eq!(again.resource, created.resource);
    assert_eq!(ours.observe().await.resources, BTreeMap::from([(path(1), created.resource.clone())]));

    let ssh_port = Port { number: server.port, protocol: Protocol::Tcp };
    theirs.hosts.listening = [(path(1), [ssh_port].into())].into();
    let errors = preflight_errors(&theirs).await;
    assert!(
        matches!(&errors[..], [only] if only.contains("belongs to the cluster 010101010101")),
        "{errors:?}"
    );

    let stolen = theirs.ensure(&others[0]).await.unwrap_err();
    assert_eq!(stolen.class, FailureClass::NotOwned);
    assert!(stolen.message.contains("belongs to the cluster 010101010101"), "{stolen}");
    assert!(theirs.observe().await.resources.is_empty());
    assert_eq!(theirs.remove(&path(1)).await.unwrap(), RemoveOutcome::Absent);
    assert_eq!(ours.observe().await.resources.len(), 1, "another cluster's removal changed nothing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_spec_updates_the_claim_of_the_same_host() {
    let server = Server::start();
    let (ours, requests) = site(OURS, &[machine(&server)]);
    let created = ours.ensure(&requests[0]).await.unwrap();
    let mut changed = requests[0].clone();
    let ResourceSpec::Machine(spec) = &mut changed.spec else { panic!("not a machine") };
    spec.size.cpus = 2;
    let edited = ours.ensure(&changed).await.unwrap();
    assert_eq!(edited.change, Change::Changed);
    assert_eq!(edited.resource.machine, created.resource.machine, "it is the same machine");
    assert_eq!(edited.resource.spec, Some(changed.spec.digest()));
    let label = shell(&session(&server).await, "cat /etc/castrum/owner; ls -A /etc/castrum").await;
    assert!(label.starts_with("castrum-cluster=010101010101\ncastrum-resource=here/machine/masters-1\n"));
    assert!(label.ends_with("\nowner\n"), "drafts were left behind: {label}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exactly_one_concurrent_claim_succeeds() {
    let server = Server::with(&Setup { config: "MaxStartups 100\n".into(), ..Setup::default() });
    let sites: Vec<_> = (0..8).map(|n| site([n; 6], &[machine(&server)])).collect();
    let claims = sites.iter().map(|(ssh, requests)| ssh.ensure(&requests[0]));
    let results = futures_util::future::join_all(claims).await;
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 1);
    for lost in results.into_iter().filter_map(Result::err) {
        assert_eq!(lost.class, FailureClass::NotOwned, "{lost}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reordered_hosts_are_identified_by_their_owner_file() {
    let servers = [Server::start(), Server::start()];
    let [first, second] = [machine(&servers[0]), machine(&servers[1])];
    let (before, requests) = site(OURS, &[first.clone(), second.clone()]);
    for requests in &requests {
        before.ensure(requests).await.unwrap();
    }
    let (after, swapped) = site(OURS, &[second, first]);
    let refused = after.ensure(&swapped[0]).await.unwrap_err();
    assert_eq!(refused.class, FailureClass::NotOwned);
    assert!(
        refused.message.contains("is already claimed by this cluster as `here/machine/masters-2`"),
        "{refused}"
    );
    let observed = after.observe().await.resources;
    assert_eq!(observed.keys().cloned().collect::<Vec<_>>(), [path(1), path(2)]);
    assert_eq!(after.remove(&path(1)).await.unwrap(), RemoveOutcome::Removed);
    let label = shell(&session(&servers[0]).await, "cat /etc/castrum/owner 2>/dev/null || echo none").await;
    assert_eq!(label, "none\n", "the label decides, not the order");
    assert_eq!(after.observe().await.resources.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_removes_only_castrum_files_and_processes() {
    let server = Server::start();
    let (ssh, requests) = site(OURS, &[machine(&server)]);
    ssh.ensure(&requests[0]).await.unwrap();
    let admin = session(&server).await;
    let fill = "set -e; mkdir -p /opt/castrum/bin /opt/castrum/store/a /var/lib/castrum/etcd /run/castrum/x \
        /opt/other /etc/systemd/system/multi-user.target.wants; cp /bin/sleep /opt/castrum/bin/castrum-agent; \
        touch /etc/systemd/system/castrum-agent.service /etc/systemd/system/other.service; \
        ln -s /x /etc/systemd/system/multi-user.target.wants/castrum-agent.service; \
        mount -t tmpfs tmpfs /var/lib/castrum/etcd; mount -t tmpfs tmpfs /var/lib/castrum/etcd; \
        touch /var/lib/castrum/etcd/data; \
        setsid /opt/castrum/bin/castrum-agent 1000 </dev/null >/dev/null 2>&1 & sleep 0.2; echo done";
    assert_eq!(shell(&admin, fill).await, "done\n");
    assert_eq!(ssh.remove(&path(1)).await.unwrap(), RemoveOutcome::Removed);
    let left = "ls -d /opt/castrum /var/lib/castrum /run/castrum /etc/castrum /etc/systemd/system/castrum-* \
        /etc/systemd/system/*.wants/castrum-* 2>/dev/null; grep -E ' /(opt|run|var/lib)/castrum' /proc/mounts; \
        for p in /proc/[0-9]*/exe; do readlink $p | grep castrum; done; \
        ls -d /opt/other /etc/systemd/system/other.service";
    assert_eq!(shell(&admin, left).await, "/etc/systemd/system/other.service\n/opt/other\n");
    assert_eq!(ssh.remove(&path(1)).await.unwrap(), RemoveOutcome::Absent);
    assert!(ssh.observe().await.resources.is_empty());
    let reclaimed = ssh.ensure(&requests[0]).await.unwrap();
    assert_eq!(reclaimed.change, Change::Created);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_release_is_completed_by_the_next_release() {
    let server = Server::start();
    let (ssh, requests) = site(OURS, &[machine(&server)]);
    let created = ssh.ensure(&requests[0]).await.unwrap();
    let admin = session(&server).await;
    shell(&admin, "mkdir -p /opt/castrum/store /var/lib/castrum; mount -o remount,ro /opt").await;
    let stuck = ssh.remove(&path(1)).await.unwrap_err();
    assert_eq!(stuck.class, FailureClass::Transient);
    assert!(stuck.message.contains("could not be removed"), "{stuck}");
    assert_eq!(shell(&admin, "ls -d /var/lib/castrum 2>&1 | grep -c 'No such'").await, "1\n");
    assert_eq!(
        ssh.observe().await.resources.get(&path(1)),
        Some(&created.resource),
        "the owner file is removed last"
    );
    shell(&admin, "mount -o remount,rw /opt").await;
    assert_eq!(ssh.remove(&path(1)).await.unwrap(), RemoveOutcome::Removed);
    assert_eq!(shell(&admin, "ls -d /opt/castrum 2>&1 | grep -c 'No such'").await, "1\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_hosts_do_not_block_observing_the_others() {
    let good = Server::start();
    let mut dead = Server::start();
    let frozen = Server::start();
    let liar = KeyPair::new(good.path("liar"), "ed25519", "").public_line();
    let wrong = ExistingMachine { host_key: Some(liar), ..machine(&good) };
    let list = [machine(&good), machine(&dead), machine(&frozen), wrong];
    let (ssh, requests) = site(OURS, &list);
    for requests in &requests[..3] {
        ssh.ensure(requests).await.unwrap();
    }
    dead.kill();
    frozen.signal("STOP");
    let before = Instant::now();
    let observed = ssh.observe().await;
    assert!(
        before.elapsed() < Duration::from_secs(20),
        "{:?}: the 5 s connect timeout did not apply",
        before.elapsed()
    );
    assert!(observed.unobserved.is_empty());
    let notes: Vec<_> = observed
        .resources
        .values()
        .map(|observed| (observed.ready, observed.note.clone().unwrap_or_default()))
        .collect();
    assert_eq!(notes[0], (true, String::new()));
    assert!(!notes[1].0 && notes[1].1.contains("Connection refused"), "{notes:?}");
    assert!(!notes[2].0 && notes[2].1.contains("took longer than 5s"), "{notes:?}");
    assert!(!notes[3].0 && notes[3].1.contains("but the expected key is"), "{notes:?}");

    let failed = ssh.ensure(&requests[1]).await.unwrap_err();
    assert!(failed.class == FailureClass::Transient && failed.hint.is_some(), "{failed}");
    let refused = ssh.ensure(&requests[3]).await.unwrap_err();
    assert_eq!(refused.class, FailureClass::Denied);
    let unknown = ssh.remove(&path(2)).await.unwrap_err();
    assert_eq!(unknown.class, FailureClass::Transient, "an unreachable host must not be reported as absent");
    frozen.signal("CONT");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_removed_from_the_blueprint_is_observed_until_released() {
    let stays = Server::start();
    let goes = Server::start();
    let mut dead = Server::start();
    let all = [machine(&stays), machine(&goes), machine(&dead)];
    let (before, requests) = site(OURS, &all);
    for requests in &requests {
        before.ensure(requests).await.unwrap();
    }
    dead.kill();
    let (mut after, _) = site(OURS, &all[..1]);
    after.hosts.former = [(path(2), all[1].clone()), (path(3), all[2].clone())].into();
    let observed = after.observe().await.resources;
    assert_eq!(observed.keys().cloned().collect::<Vec<_>>(), [path(1), path(2), path(3)]);
    assert!(observed[&path(2)].ready && observed[&path(2)].machine.is_some());
    assert!(observed[&path(3)].machine.is_none(), "an unreachable former host has no machine details");
    let failures = after.preflight(&[]).await;
    assert!(failures.iter().all(|failure| failure.message.contains("lacks systemd")), "{failures:?}");

    assert_eq!(after.remove(&path(2)).await.unwrap(), RemoveOutcome::Removed);
    let unknown = after.remove(&path(3)).await.unwrap_err();
    assert_eq!(
        unknown.class,
        FailureClass::Transient,
        "an unreachable host must not be reported as released"
    );
    assert!(unknown.message.contains("`castrum state forget masters-3`"), "{unknown}");
    assert_eq!(after.observe().await.resources.into_keys().collect::<Vec<_>>(), [path(1), path(3)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_a_node_releases_its_host_even_if_it_is_now_listed_under_another_node_and_address() {
    let server = Server::start();
    let (before, requests) = site(OURS, &[machine(&server)]);
    before.ensure(&requests[0]).await.unwrap();
    // Another host now has the old address.
    let other = Server::start();
    let mut after = provider(ClusterId::from_bytes(OURS), [(path(2), machine(&server))].into(), options());
    after.hosts.former = [(path(1), machine(&other))].into();
    assert_eq!(after.remove(&path(1)).await.unwrap(), RemoveOutcome::Removed);
    assert!(after.observe().await.resources.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preflight_ignores_unreachable_enrolled_nodes() {
    let mut server = Server::start();
    let list = [machine(&server)];
    server.kill();
    let (mut new, _) = site(OURS, &list);
    assert_eq!(new.preflight(&[]).await.len(), 1, "a new host must be reachable");
    new.hosts.enrolled = [path(1)].into();
    assert_eq!(new.preflight(&[]).await.len(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preflight_reports_an_old_glibc_and_a_missing_program() {
    let server = Server::start();
    let (mut ssh, _) = site(OURS, &[machine(&server)]);
    let platform = ssh.hosts.requirements.entry(path(1)).or_default().platform.get_or_insert_default();
    platform.glibc = Some((9, 0));
    platform.programs = ["sh", "no-such-program"].map(str::to_owned).into();
    let mut findings = ssh.preflight(&[]).await;
    findings.retain(|finding| !finding.message.contains("lacks systemd"));
    assert_eq!(findings.len(), 2, "{findings:?}");
    assert!(findings[0].message.ends_with("need at least glibc 9.0"), "{findings:?}");
    assert!(findings[1].message.ends_with("`no-such-program` is not installed"), "{findings:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preflight_reports_a_host_without_systemd_and_a_host_that_refuses_the_login() {
    let server = Server::start();
    let mut wrong_key = machine(&server);
    wrong_key.key = Some(KeyPair::new(server.path("unauthorized"), "ed25519", "").0.display().to_string());
    let (ssh, _) = site(OURS, &[machine(&server), wrong_key]);
    let findings = ssh.preflight(&[]).await;
    assert_eq!(findings.len(), 2, "{findings:?}");
    for part in ["refused every identity", "lacks systemd"] {
        assert!(findings.iter().any(|finding| finding.message.contains(part)), "{findings:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preflight_requires_free_ports_on_unclaimed_hosts() {
    let server = Server::start();
    let (mut ssh, requests) = site(OURS, &[machine(&server)]);
    let port = |number, protocol| Port { number, protocol };
    // The SSH server's own port serves as the occupied port.
    let ports = [port(server.port, Protocol::Tcp), port(server.port, Protocol::Udp), port(1, Protocol::Tcp)];
    ssh.hosts.listening = BTreeMap::from([(path(1), BTreeSet::from(ports))]);
    let about_ports = |findings: Vec<castrum_provider::Failure>| {
        let messages = findings.into_iter().map(|finding| finding.message);
        messages.filter(|message| message.contains("listens")).collect::<Vec<_>>()
    };
    let found = about_ports(ssh.preflight(&[]).await);
    assert!(matches!(found.as_slice(), [one] if one.contains(&format!("{}/tcp", server.port))), "{found:?}");
    ssh.ensure(&requests[0]).await.unwrap();
    assert_eq!(
        about_ports(ssh.preflight(&[]).await),
        Vec::<String>::new(),
        "ports are not checked on a claimed host"
    );
    ssh.remove(&path(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preflight_rejects_a_named_host_whose_address_is_in_a_container_range() {
    let mut server = Server::with(&Setup { own_network: true, ..Setup::default() });
    server.link_from_here();
    let blueprint = format!(
        "{{ apiVersion: castrum/v1, name: a, sites: {{ s: {{ provider: sim }} }}, groups: {{ m: {{ role: master }} }}, \
         stack: {{ settings: {{ pod-network: {{ podCidr: {}.0.0.0/8 }} }} }} }}",
        server.address.split('.').next().unwrap()
    );
    let blueprint = check::check(&document::read("test", blueprint.as_bytes())).unwrap().blueprint;
    let stack = Stack::read(&stacks::files("kubernetes").unwrap()).unwrap();
    let config = format!("Host named\n HostName {}\n", server.address);
    let config = ClientConfig::parse(&config, Path::new("/nonexistent"), "root").unwrap();
    let named = ExistingMachine { address: "named".to_owned(), ..machine(&server) };
    let mut ssh = provider(
        ClusterId::from_bytes(OURS),
        [(path(1), named)].into(),
        SshOptions::new(config, Auth::default()),
    );
    ssh.hosts.container_ranges = container_ranges(&blueprint, &stack);
    let findings = ssh.preflight(&[]).await;
    let expected = format!("the address {} of machine `named` is in the container range", server.address);
    let conflict = findings.iter().find(|finding| finding.message.starts_with(&expected));
    assert!(
        conflict.is_some_and(|found| found.message.contains("stack.settings.pod-network.podCidr")),
        "{findings:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_listed_hosts_can_be_ensured() {
    let (ssh, _) = site(OURS, &[]);
    let image = castrum_provider::ImageSpec::of_release("debian-12");
    let spec = ResourceSpec::Image(image);
    let requests = EnsureRequest { path: "here/image/debian-12".parse().unwrap(), spec, user_data: None };
    assert_eq!(ssh.ensure(&requests).await.unwrap_err().class, FailureClass::Unsupported);
    assert!(!ssh.capabilities().user_data && ssh.power().is_none());
    assert_eq!(ssh.remove(&path(1)).await.unwrap(), RemoveOutcome::Absent);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preflight_asks_for_a_private_address_behind_a_tunnel_or_nat() {
    let servers = [Server::start(), Server::start()];
    let [first, second] = servers.each_ref().map(machine);
    let tunneled = ExistingMachine { address: "localhost".into(), ..first.clone() };
    let explicit = ExistingMachine { private_address: "127.0.0.2".parse().ok(), ..tunneled.clone() };
    for (machines, problem, expected) in [
        (vec![tunneled], "loopback", 1),
        (vec![first, second.clone()], "the same one", 2),
        (vec![explicit.clone(), second], "loopback", 1),
        (vec![explicit], "node address", 0),
    ] {
        let errors = preflight_errors(&site(OURS, &machines).0).await;
        assert_eq!(errors.iter().filter(|error| error.contains(problem)).count(), expected, "{errors:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preflight_refuses_a_private_address_that_the_node_cannot_use() {
    let server = Server::start();
    for (address, problem) in [
        ("2001:db8::1", "needs an IPv4 address"),
        ("169.254.1.1", "link-local"),
        ("203.0.113.9", "behind NAT"),
    ] {
        let host = ExistingMachine { private_address: address.parse().ok(), ..machine(&server) };
        let errors = preflight_errors(&site(OURS, &[host]).0).await;
        assert!(errors.iter().any(|error| error.contains(problem)), "{errors:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_that_is_reached_over_ipv6_uses_its_ipv4_address_or_is_refused() {
    let server = Server::with(&Setup {
        own_network: true,
        config: "ListenAddress ::\n".to_owned(),
        ..Setup::default()
    });
    server.wait_for("Server listening on ::");
    let config = format!(
        "Host *\n ProxyCommand nsenter --net={} bash -c 'exec 3<>/dev/tcp/::1/22; cat <&3 & cat >&3'\n",
        server.network()
    );
    let (mut ssh, requests) =
        site(OURS, &[ExistingMachine { address: "::1".to_owned(), ..machine(&server) }]);
    ssh.options.config = ClientConfig::parse(&config, Path::new("/nonexistent"), "root").unwrap();

    let errors = preflight_errors(&ssh).await;
    assert!(errors.iter().any(|error| error.contains("needs an IPv4 address")), "{errors:?}");

    server.inside(&[
        "sh",
        "-c",
        "ip address add 192.0.2.7 dev lo && ip route add default dev lo src 192.0.2.7",
    ]);
    assert_eq!(preflight_errors(&ssh).await, Vec::<String>::new());
    let claimed = ssh.ensure(&requests[0]).await.unwrap().resource.machine.unwrap();
    assert_eq!(claimed.address, "192.0.2.7".parse().ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preflight_measures_a_new_host_and_leaves_no_file() {
    let server = Server::start();
    let (mut ssh, _) = site(OURS, &[machine(&server)]);
    let required = ssh.hosts.requirements.entry(path(1)).or_default();
    required.millicpus = 9_000_000;
    required.memory_mib = 1 << 30;
    required.disk_mib = [("/var/lib/castrum/etcd".to_owned(), 100)].into();
    required.kernel = ["filesystem:proc", "module:absent"].map(|text| text.parse().unwrap()).into();
    let admin = session(&server).await;
    shell(&admin, "mkdir /var/lib/castrum; mount -t tmpfs -o size=8m tmpfs /var/lib/castrum").await;

    let errors = preflight_errors(&ssh).await.join("\n");
    for part in ["require 9000", "MiB of memory", "8 MiB are free", "has no `absent`"] {
        assert!(errors.contains(part), "{errors}");
    }
    assert!(!errors.contains("`proc`") && !errors.contains("clock"), "{errors}");
    assert_eq!(shell(&admin, "ls -A /var/lib/castrum").await, "");
}

async fn preflight_errors(ssh: &SshProvider) -> Vec<String> {
    let errors = ssh.preflight(&[]).await.into_iter().map(|failure| failure.message);
    errors.filter(|message| !message.contains("lacks systemd")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preflight_refuses_conflicting_software_and_foreign_files_until_the_machine_is_claimed() {
    let server = Server::start();
    let (mut ssh, requests) = site(OURS, &[machine(&server)]);
    let signs = vec![
        Sign::Interface("lo".into()),
        Sign::Interface("absent0".into()),
        Sign::Account("root".into()),
        Sign::Account("castrum-own".into()),
    ];
    let conflict = Conflict { software: "Other".into(), signs, hint: "remove it".into() };
    ssh.hosts.requirements.entry(path(1)).or_default().conflicts = vec![conflict];
    let prepare = "echo 'castrum-own:x:987:987:castrum component:/:/bin/false' >>/etc/passwd; \
        mkdir -p /opt/castrum /var/lib/castrum/lost+found; touch /var/lib/castrum/data";
    shell(&session(&server).await, prepare).await;

    let errors = preflight_errors(&ssh).await;
    assert_eq!(errors.len(), 2, "{errors:?}");
    let found = "conflict with Other: network interface `lo` exists, account `root` exists";
    assert!(errors[0].ends_with(found), "{errors:?}");
    assert!(errors[1].contains("`/var/lib/castrum/data` exists although no cluster"), "{errors:?}");
    ssh.ensure(&requests[0]).await.unwrap();
    assert_eq!(preflight_errors(&ssh).await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_keeps_a_docker_engine_that_the_user_installed_after_the_claim() {
    let server = Server::with(&Setup {
        config: "SetEnv PATH=/opt/bin:/usr/sbin:/usr/bin\n".into(),
        ..Setup::default()
    });
    let (ssh, requests) = site(OURS, &[machine(&server)]);
    let admin = session(&server).await;
    let nothing_of_ours = "true";
    let both_engines = "mkdir -p /opt/castrum/active/containerd /opt/bin; cp /bin/true /opt/bin/dockerd";
    for state in [nothing_of_ours, both_engines] {
        shell(&admin, "rm -rf /var/lib/docker").await;
        ssh.ensure(&requests[0]).await.unwrap();
        shell(&admin, &format!("{state}; mkdir /var/lib/docker; echo data >/var/lib/docker/volume")).await;
        assert_eq!(ssh.remove(&path(1)).await.unwrap(), RemoveOutcome::Removed);
        assert_eq!(shell(&admin, "cat /var/lib/docker/volume").await, "data\n");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_keeps_the_hosts_disks_and_the_sources_of_volumes_and_restores_sysctls() {
    let mut server = Server::with(&Setup { own_network: true, ..Setup::default() });
    server.link_from_here();
    let (ssh, requests) = site(OURS, &[machine(&server)]);
    let admin = session(&server).await;
    let layout = "set -e; mkdir -p '/var/lib/castrum/a disk' /var/lib/source; touch /var/lib/source/kept; \
        cd /var/lib/castrum; mount -t tmpfs tmpfs 'a disk'; mkdir 'a disk/lost+found'";
    shell(&admin, layout).await;
    let state =
        "find /var/lib/castrum /var/lib/source; cat /proc/mounts /proc/sys/net/ipv4/tcp_keepalive_time";
    let before = shell(&admin, state).await;

    ssh.ensure(&requests[0]).await.unwrap();
    let install = "set -e; cd /var/lib/castrum; mkdir 'a volume' original-sysctls; touch 'a disk/.data'; \
        mount --bind /var/lib/source 'a volume'; ln -s /var/lib/source link; \
        cat /proc/sys/net/ipv4/tcp_keepalive_time >original-sysctls/net.ipv4.tcp_keepalive_time; \
        echo 77 >/proc/sys/net/ipv4/tcp_keepalive_time";
    shell(&admin, install).await;
    ssh.remove(&path(1)).await.unwrap();

    assert_eq!(shell(&admin, state).await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_owner_file_does_not_displace_the_listed_host() {
    let servers = [Server::start(), Server::start()];
    let hosts = servers.each_ref().map(machine);
    let (mut ssh, requests) = site(OURS, &hosts);
    // The forger then answers first.
    ssh.options.parallel = 1;
    for request in &requests {
        ssh.ensure(request).await.unwrap();
    }

    shell(&session(&servers[0]).await, "sed -i s/masters-1/masters-2/ /etc/castrum/owner").await;
    assert_eq!(ssh.observe().await.resources[&path(2)].id, hosts[1].id());
}
