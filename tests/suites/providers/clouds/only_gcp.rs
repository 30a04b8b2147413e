//! Behavior that only the `gcp` provider has. Part of the `clouds` test binary.

use std::fs;
use std::path::Path;
use std::process::Command;

use castrum_config::blueprint::Group;
use castrum_model::names::Role;
use castrum_model::network::{AGENT_PORT, Port, Protocol};
use castrum_model::os::{Architecture, RELEASE};
use castrum_model::resource::Disk;
use castrum_planner::plan::Progress;
use castrum_provider::{
    EnsureRequest, Failure, FailureClass, PowerState, Provider as _, ResourceSpec, UserData,
};
use castrum_tests::cloud::{Account, Cloud, CloudCluster, start_provider, write_wrapper};
use castrum_tests::cluster::{Cluster, site};
use castrum_tests::stack::stack;
use serde_json::{Value, json};

use crate::access::{BEHIND_PROXY, BROKEN_PROXY, HttpsProxy};

pub const SERVICE_ACCOUNT: &str = "nodes@castrum-test.iam.gserviceaccount.com";

/// One master with a data disk, and with the site settings in the object `settings`.
fn master(settings: Value) -> Cluster {
    let mut cluster =
        Cluster::new(stack()).group("masters", Role::Master, 1).limits(|limits| limits.min_ready_seconds = 0);
    group(&mut cluster, "masters").disks = vec![Disk { size_gib: 10, mount: "/data".to_owned() }];
    cluster.blueprint.sites.get_mut(&site()).unwrap().settings = serde_json::from_value(settings).unwrap();
    cluster
}

fn group<'a>(cluster: &'a mut Cluster, name: &str) -> &'a mut Group {
    cluster.blueprint.groups.get_mut(name).unwrap()
}

fn dns_ports() -> Vec<Port> {
    [Protocol::Tcp, Protocol::Udp].map(|protocol| Port { number: 53, protocol }).into()
}

async fn apply(cluster: &CloudCluster) {
    let (outcome, _) = cluster.apply().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
}

async fn ensure(cluster: &CloudCluster, path: &str) -> Result<(), Failure> {
    let path = path.parse().unwrap();
    let spec = cluster.desired().resources[&path].clone();
    let user_data = Some(UserData::new("#cloud-config\n".to_owned()));
    cluster.cloud.ensure(&EnsureRequest { path, spec, user_data }).await.map(drop)
}

/// The objects of a collection, sorted by link.
async fn objects(account: &Account, collection: &str) -> Vec<Value> {
    account.ask("objects", json!({ "collection": collection })).await
}

async fn object(account: &Account, collection: &str, name_end: &str) -> Value {
    let mut all = objects(account, collection).await.into_iter();
    all.find(|object| object["name"].as_str().unwrap().ends_with(name_end)).unwrap()
}

async fn edit(account: &Account, object: &Value, fields: Value) {
    account.ask::<Value>("edit", json!({ "link": object["selfLink"], "fields": fields })).await;
}

/// Makes one API call with only these credentials: a file's contents, or else the environment variables.
async fn call_with(
    account: &Account,
    file: Option<Value>,
    variables: &[(&str, &str)],
) -> Result<String, Failure> {
    let dir = tempfile::tempdir().unwrap();
    let gcloud = dir.path().join(".config/gcloud");
    fs::create_dir_all(&gcloud).unwrap();
    if let Some(file) = file {
        fs::write(gcloud.join("application_default_credentials.json"), file.to_string()).unwrap();
    }
    let home = [("HOME", dir.path().to_str().unwrap())];
    let environment =
        home.iter().chain(variables).map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let program = write_wrapper(Cloud::Gcp, dir.path(), &environment.collect());
    find_image(account, &program).await
}

/// Makes one API call without credentials. An empty network namespace hides the metadata server if this host has one.
async fn call_without_network(account: &Account) -> Result<String, Failure> {
    let dir = tempfile::tempdir().unwrap();
    let home = [("HOME".to_owned(), dir.path().display().to_string())];
    let program = write_wrapper(Cloud::Gcp, dir.path(), &home.into());
    let edit = Command::new("sed").args(["-i", "s/^exec /exec unshare --net /"]).arg(&program).status();
    assert!(edit.unwrap().success());
    find_image(account, &program).await
}

async fn find_image(account: &Account, program: &Path) -> Result<String, Failure> {
    let provider =
        start_provider(Cloud::Gcp, program, &"0123456789ab".parse().unwrap(), &account.settings).await?;
    provider.images().unwrap().find(RELEASE, Architecture::Amd64).await
}

#[tokio::test]
async fn logins_federation_and_the_metadata_server_give_credentials() {
    let account = Account::start(Cloud::Gcp).await;
    let origin = account.proxy.url();
    let subject = tempfile::NamedTempFile::new().unwrap();
    let url = format!("{origin}/token");
    fs::write(&subject, "test-secret").unwrap();
    let login = |kind: &str, token: &str| {
        json!({
            "type": kind, "client_id": "test", "client_secret": "test", "refresh_token": token, "token_uri": url, "token_url": url,
        })
    };
    let workload = json!({
        "type": "external_account",
        "audience": "//iam.googleapis.com/projects/1/locations/global/workloadIdentityPools/ci/providers/ci",
        "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
        "token_url": url,
        "credential_source": { "file": subject.path() },
    });
    let workforce = login("external_account_authorized_user", "test-secret");
    for file in [login("authorized_user", "test-secret"), workforce, workload] {
        let result = call_with(&account, Some(file.clone()), &[]).await;
        assert!(result.is_ok(), "{file}: {result:?}");
    }
    call_with(&account, None, &[("GCE_METADATA_HOST", origin.trim_start_matches("http://"))]).await.unwrap();

    let expired = call_with(&account, Some(login("authorized_user", "expired-secret")), &[]).await;
    let missing = call_without_network(&account).await;
    for (result, cause) in [(expired, "session has expired"), (missing, "no Application Default Credentials")]
    {
        let failure = result.unwrap_err();
        assert_eq!(failure.class, FailureClass::Denied, "{failure}");
        assert!(failure.message.contains(cause) && !failure.message.contains("-secret"), "{failure}");
        assert!(failure.hint.unwrap().contains("gcloud auth application-default login"));
    }
}

#[tokio::test]
async fn instances_get_no_access_beyond_the_blueprint() {
    let account = Account::start(Cloud::Gcp).await;
    let mut declared = master(json!({})).group("agents", Role::Agent, 1);
    group(&mut declared, "agents").settings.insert("identity".to_owned(), json!(SERVICE_ACCOUNT));
    let cluster = account.declare(declared).await;
    apply(&cluster).await;

    let master = object(&account, "instances", "masters-1").await;
    assert_eq!(master.get("serviceAccounts"), None);
    assert_eq!(
        object(&account, "instances", "agents-1").await["serviceAccounts"][0]["email"],
        SERVICE_ACCOUNT
    );
    for (key, value) in [("block-project-ssh-keys", "TRUE"), ("enable-oslogin", "FALSE")] {
        assert!(
            master["metadata"]["items"].as_array().unwrap().contains(&json!({ "key": key, "value": value }))
        );
    }
    // The node looks for a volume under its observed id.
    let observed = cluster.cloud.observe().await.resources;
    let volume = &observed[&"here/volume/masters-1-1-europe-west3-a".parse().unwrap()];
    assert_eq!(master["disks"][1]["deviceName"], volume.id);
}

#[tokio::test]
async fn load_balancer_shares_one_address_and_drains_machines() {
    let account = Account::start(Cloud::Gcp).await;
    let mut declared = master(json!({}));
    group(&mut declared, "masters").open_ports = dns_ports().into_iter().map(Into::into).collect();
    let mut cluster = account.declare(declared).await;
    apply(&cluster).await;
    let address = object(&account, "addresses", "-masters").await;
    for (name, protocol, health_port) in [("-tcp-53", "TCP", 53), ("-udp-53", "UDP", AGENT_PORT)] {
        let rule = object(&account, "forwardingRules", name).await;
        assert_eq!((&rule["IPAddress"], &rule["IPProtocol"]), (&address["address"], &json!(protocol)));
        let check = object(&account, "healthChecks", &format!("-{health_port}")).await;
        assert_eq!(check["tcpHealthCheck"]["port"], health_port);
        assert_eq!(object(&account, "backendServices", name).await["healthChecks"][0], check["selfLink"]);
    }

    group(&mut cluster.cluster, "masters").open_ports.pop();
    apply(&cluster).await;
    let inventory = account.inventory().await.0;
    assert!(!inventory.iter().any(|line| line.contains("udp-53")), "{inventory:#?}");

    account.proxy.take_calls();
    cluster.cloud.remove(&"here/machine/masters-1".parse().unwrap()).await.unwrap();
    let calls = account.proxy.take_calls();
    let changes: Vec<_> =
        calls.iter().filter(|call| call.is_mutation()).map(|call| &call.operation).collect();
    assert!(
        matches!(changes[..], [drain, delete] if drain.ends_with("/removeInstances") && delete.starts_with("DELETE")),
        "{changes:?}"
    );
}

#[tokio::test]
async fn firewall_overrides_the_rules_of_a_shared_vpc() {
    let account = Account::start(Cloud::Gcp).await;
    let mut network: Value =
        account.ask("existing-network", json!({ "cidr": "10.9.0.0/24", "shared_vpc": true })).await;
    let before = account.inventory().await;
    let cluster = account.declare(master(network["settings"].take())).await;
    assert_eq!(cluster.cloud.preflight(&[]).await, []);
    apply(&cluster).await;

    let deny = object(&account, "firewalls", "-deny").await;
    let tags = deny["targetTags"].as_array().unwrap();
    assert!(deny["selfLink"].as_str().unwrap().contains("/projects/castrum-host/"), "{deny}");
    assert!(tags.contains(&object(&account, "instances", "masters-1").await["tags"]["items"][0]));
    let priority = async |name| object(&account, "firewalls", name).await["priority"].as_u64().unwrap();
    assert!(
        [priority("-from-admin").await, priority("-deny").await, priority("company").await]
            .is_sorted_by(|a, b| a < b)
    );

    let early = cluster.cloud.remove(&"here/firewall/nodes".parse().unwrap()).await.unwrap_err();
    assert_eq!(early.class, FailureClass::NotReady, "the firewall should outlast the machines: {early}");
    assert_eq!(cluster.destroy().await.0.progress, Some(Progress::Converged));
    account.inventory().await.assert_eq(&before, "after `destroy`");
}

#[tokio::test]
async fn instance_is_repaired_in_place_and_keeps_what_others_added() {
    let account = Account::start(Cloud::Gcp).await;
    let mut cluster = account.declare(master(json!({}))).await;
    apply(&cluster).await;
    let before = object(&account, "instances", "masters-1").await;
    let mut fields = json!({ "disks": [before["disks"][0]], "status": "SUSPENDED" });
    for key in ["tags", "labels", "networkInterfaces"] {
        fields[key] = before[key].clone();
    }
    fields["tags"]["items"] = json!(["monitored"]);
    fields["labels"]["owner"] = json!("security");
    fields["networkInterfaces"][0]["accessConfigs"] =
        json!([{ "name": "External NAT", "natIP": "192.0.2.9" }]);
    edit(&account, &before, fields).await;
    cluster
        .cloud
        .power()
        .unwrap()
        .set(&"here/machine/masters-1".parse().unwrap(), PowerState::On)
        .await
        .unwrap();

    let tags = json!({ "team": "platform" });
    cluster
        .cluster
        .blueprint
        .sites
        .get_mut(&site())
        .unwrap()
        .settings
        .insert("tags".to_owned(), tags.clone());
    cluster.restart().await;
    apply(&cluster).await;

    let after = object(&account, "instances", "masters-1").await;
    for key in ["id", "disks", "networkInterfaces", "status"] {
        assert_eq!(after[key], before[key], "{key}");
    }
    assert_eq!(after["tags"]["items"], json!(["monitored", before["tags"]["items"][0]]));
    assert_eq!(after["labels"]["owner"], "security");
    assert_eq!(account.ask::<Vec<String>>("untagged", json!({ "tags": tags })).await, [""; 0]);
    account.inventory().await;
}

#[tokio::test]
async fn nat_exists_only_while_a_group_needs_it() {
    let account = Account::start(Cloud::Gcp).await;
    let mut cluster = account.declare(master(json!({})).group("agents", Role::Agent, 1)).await;
    for count in [0, 1, 0] {
        group(&mut cluster.cluster, "agents").count = count;
        ensure(&cluster, "here/network/nodes").await.unwrap();
        assert_eq!(object(&account, "routers", "-nodes").await.get("nats").is_some(), count > 0);
    }
    account.inventory().await;
}

#[tokio::test]
async fn machines_in_an_unreachable_zone_are_unobserved() {
    let account = Account::start(Cloud::Gcp).await;
    let cluster = account.declare(master(json!({}))).await;
    apply(&cluster).await;
    account.ask::<Value>("unreachable", json!({ "zone": "europe-west3-a" })).await;
    let unobserved = cluster.cloud.observe().await.unobserved;
    assert!(
        unobserved.iter().any(|part| part.kind.is_some_and(|kind| kind.as_str() == "machine")),
        "{unobserved:?}"
    );
    let failure = cluster.cloud.remove(&"here/machine/masters-1".parse().unwrap()).await.unwrap_err();
    assert_eq!(failure.class, FailureClass::Transient, "{failure}");

    account.ask::<Value>("unreachable", json!({ "zone": "us-east1-b" })).await;
    assert_eq!(cluster.cloud.observe().await.unobserved, [], "another region should not matter");
}

#[tokio::test]
async fn errors_with_status_403_are_classified_by_their_reason() {
    let account = Account::start(Cloud::Gcp).await;
    let cluster = account.declare(master(json!({})).group("agents", Role::Agent, 1)).await;
    account.ask::<Value>("throttle", json!({ "calls": 1 })).await;
    let failure = ensure(&cluster, "here/address/masters-1").await.unwrap_err();
    assert_eq!((failure.class, failure.retry_after_ms), (FailureClass::Throttled, Some(1_000)), "{failure}");

    account.ask::<Value>("revoke", json!({ "permission": "compute.addresses.create" })).await;
    let failure = ensure(&cluster, "here/address/masters-1").await.unwrap_err();
    assert_eq!(failure.class, FailureClass::Denied, "{failure}");

    // Only the operation reports this error.
    account.ask::<Value>("quota", json!({ "cpus": 1 })).await;
    for path in ["here/network/nodes", "here/firewall/nodes"] {
        ensure(&cluster, path).await.unwrap();
    }
    let failure = ensure(&cluster, "here/machine/agents-1").await.unwrap_err();
    assert_eq!(failure.class, FailureClass::Exhausted, "{failure}");
    assert!(failure.message.contains("Quota 'CPUS' exceeded"), "{failure}");
}

#[tokio::test]
async fn preflight_reports_permissions_identity_subnet_disk_type_and_image() {
    let account = Account::start(Cloud::Gcp).await;
    let settings = json!({
        "identity": format!("no-{SERVICE_ACCOUNT}"),
        "instanceType": "n4-standard-2",
        "network": { "id": "company", "subnets": ["missing"] },
    });
    let cluster = account.declare(master(settings)).await;
    for permission in ["compute.disks.resize", "compute.networks.create"] {
        account.ask::<Value>("revoke", json!({ "permission": permission })).await;
    }
    edit(&account, &object(&account, "images", "trixie-v20260101").await, json!({ "diskSizeGb": "50" }))
        .await;
    let ResourceSpec::Machine(machine) =
        &cluster.desired().resources[&"here/machine/masters-1".parse().unwrap()]
    else {
        panic!("the spec is not that of a machine");
    };
    let failures = cluster.cloud.preflight(std::slice::from_ref(machine)).await;
    // An existing network needs no permission to create one.
    let expected =
        ["`: compute.disks.resize", "subnetworks/missing", "root disk", "no-nodes@", "pd-balanced"];
    assert_eq!(failures.len(), expected.len(), "{failures:#?}");
    for (failure, text) in failures.iter().zip(expected) {
        assert!(failure.message.contains(text) && !failure.message.contains("networks.create"), "{failure}");
    }
}

#[tokio::test]
async fn proxy_with_a_private_ca_is_used_except_for_the_metadata_server() {
    let mut account = Account::start(Cloud::Gcp).await;
    let proxy = HttpsProxy::start(&account).await;
    account.settings.insert("endpoint".to_owned(), json!(BEHIND_PROXY));
    let file = tempfile::NamedTempFile::new().unwrap();
    let login = json!({
        "type": "authorized_user", "client_id": "test", "client_secret": "test", "refresh_token": "test-secret",
        "token_uri": format!("{BEHIND_PROXY}/token"),
    });
    fs::write(&file, login.to_string()).unwrap();
    proxy
        .assert_is_used(&account, &[("GOOGLE_APPLICATION_CREDENTIALS", file.path().to_str().unwrap())])
        .await;

    let origin = account.proxy.url();
    let mut variables = proxy.variables(&BROKEN_PROXY);
    variables.push(("GCE_METADATA_HOST", origin.trim_start_matches("http://")));
    call_with(&account, None, &variables).await.unwrap();
}

#[tokio::test]
async fn refused_permission_check_fails_preflight_unless_its_api_is_disabled() {
    let account = Account::start(Cloud::Gcp).await;
    let cluster = account.declare(master(json!({}))).await;
    for (reason, failures) in [("accessNotConfigured", 0), ("forbidden", 1)] {
        account.ask::<Value>("refuse-checks", json!({ "reason": reason })).await;
        assert_eq!(cluster.cloud.preflight(&[]).await.len(), failures, "{reason}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secure_boot_is_requested() {
    let account = Account::start(Cloud::Gcp).await;
    apply(&account.declare(master(json!({ "secureBoot": true }))).await).await;

    let instances = objects(&account, "instances").await;
    assert_eq!(instances[0]["shieldedInstanceConfig"]["enableSecureBoot"], true);
}
