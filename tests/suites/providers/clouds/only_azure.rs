//! Behavior that only the `azure` provider has. Part of the `clouds` test binary.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use castrum_model::names::{ResourcePath, Role};
use castrum_model::network::{Port, Protocol};
use castrum_model::resource::{Disk, INSTANCE_TYPE};
use castrum_provider::{EnsureRequest, Failure, FailureClass, MachineSpec, Provider as _, ResourceSpec};
use castrum_tests::cloud::{Account, Cloud, CloudCluster, start_provider, write_wrapper};
use serde_json::{Value, json};

use crate::access::{self, BEHIND_PROXY, BROKEN_PROXY, HttpsProxy};
use crate::support::{
    CLUSTER, Command, assert_nothing_to_do, group, mutations, single_master, site_settings, three_roles,
};

pub const GROUP: &str = "/subscriptions/00000000-0000-4000-8000-000000000001/resourceGroups/Castrum-Test";

/// The object of a type whose name ends with `suffix`.
async fn object(account: &Account, kind: &str, suffix: &str) -> Value {
    let objects: Vec<Value> = account.ask("objects", json!({ "kind": kind })).await;
    objects.into_iter().find(|object| object["name"].as_str().unwrap().ends_with(suffix)).unwrap()
}

/// Creates or replaces an object as another user would.
async fn put(account: &Account, body: &Value) {
    account.ask::<Value>("put", json!({ "id": body["id"], "body": body })).await;
}

fn request(cluster: &CloudCluster, path: &str) -> EnsureRequest {
    let path: ResourcePath = path.parse().unwrap();
    EnsureRequest { spec: cluster.desired().resources[&path].clone(), path, user_data: None }
}

async fn preflight(cluster: &CloudCluster, change: impl FnOnce(&mut MachineSpec)) -> String {
    let ResourceSpec::Machine(mut machine) = request(cluster, "here/machine/masters-1").spec else {
        panic!("not a machine");
    };
    change(&mut machine);
    let failures = cluster.cloud.preflight(&[*machine]).await;
    failures.iter().map(Failure::to_string).collect::<Vec<_>>().join("\n")
}

#[tokio::test]
async fn object_of_another_owner_with_the_same_name_is_not_overwritten() {
    let account = Account::start(Cloud::Azure).await;
    let cluster = account.declare(single_master()).await;
    let address = request(&cluster, "here/address/masters-1");
    cluster.cloud.ensure(&address).await.unwrap();
    let mut foreign = object(&account, "publicIPAddresses", "masters-1-address").await;
    foreign["tags"] = json!({ "owner": "another team" });
    put(&account, &foreign).await;

    account.proxy.take_calls();
    assert_eq!(cluster.cloud.ensure(&address).await.unwrap_err().class, FailureClass::NotOwned);
    cluster.cloud.remove(&address.path).await.unwrap();
    assert_eq!(mutations(&account.proxy.take_calls()), [""; 0]);
}

#[tokio::test]
async fn network_update_keeps_the_subnets_and_tags_of_others() {
    let account = Account::start(Cloud::Azure).await;
    let mut declared = single_master();
    site_settings(&mut declared).insert("cidr".to_owned(), json!("10.20.0.0/16"));
    let cluster = account.declare(declared).await;
    let mut network = request(&cluster, "here/network/nodes");
    cluster.cloud.ensure(&network).await.unwrap();
    let mut edited = object(&account, "virtualNetworks", "nodes-network").await;
    let subnet = json!({ "name": "GatewaySubnet", "properties": { "addressPrefix": "10.21.0.0/27" } });
    edited["properties"]["addressSpace"]["addressPrefixes"] = json!(["10.20.0.0/16", "10.21.0.0/16"]);
    edited["properties"]["subnets"].as_array_mut().unwrap().insert(0, subnet);
    edited["tags"]["audited"] = json!("yes");
    put(&account, &edited).await;

    for egress in [true, false] {
        let ResourceSpec::Network(spec) = &mut network.spec else { panic!("not a network") };
        spec.egress = egress;
        cluster.cloud.ensure(&network).await.unwrap();
        let updated = object(&account, "virtualNetworks", "nodes-network").await;
        let subnets = &updated["properties"]["subnets"];
        assert_eq!(
            (&subnets[0]["name"], &updated["tags"]["audited"]),
            (&json!("GatewaySubnet"), &json!("yes"))
        );
        assert_eq!(subnets[1]["properties"]["natGateway"].is_object(), egress);
    }
    assert_eq!(account.inventory().await.0.len(), 1, "the NAT gateway and its address should be gone");

    let ResourceSpec::Network(spec) = &mut network.spec else { panic!("not a network") };
    spec.cidr = Some("10.30.0.0/16".to_owned());
    let failure = cluster.cloud.ensure(&network).await.unwrap_err();
    assert!(failure.message.contains("cannot change"), "{failure}");
    let failure = cluster.cloud.remove(&network.path).await.unwrap_err();
    assert!(
        failure.class == FailureClass::NotOwned && failure.message.contains("GatewaySubnet"),
        "{failure}"
    );
}

#[tokio::test]
async fn blocked_network_releases_its_nat_gateway_once_nothing_can_use_it() {
    let account = Account::start(Cloud::Azure).await;
    let cluster = account.declare(three_roles()).await;
    let network = request(&cluster, "here/network/nodes");
    cluster.cloud.ensure(&network).await.unwrap();
    let mut edited = object(&account, "virtualNetworks", "nodes-network").await;
    let subnet = json!({ "name": "GatewaySubnet", "properties": { "addressPrefix": "192.168.0.0/27" } });
    let ranges = &mut edited["properties"]["addressSpace"]["addressPrefixes"];
    ranges.as_array_mut().unwrap().push(json!("192.168.0.0/24"));
    edited["properties"]["subnets"].as_array_mut().unwrap().push(subnet);
    put(&account, &edited).await;
    let objects_after_removal = async || {
        let failure = cluster.cloud.remove(&network.path).await.unwrap_err();
        assert_eq!(failure.class, FailureClass::NotOwned, "{failure}");
        account.inventory().await.0.len()
    };

    account.ask::<Value>("block", json!({ "cluster": CLUSTER })).await;
    assert_eq!(
        objects_after_removal().await,
        4,
        "the foreign interface should keep the gateway and its address"
    );

    account.ask::<Value>("unblock", json!({})).await;
    assert_eq!(objects_after_removal().await, 1, "only the network should be left");
}

#[tokio::test]
async fn machine_repair_keeps_the_disks_and_backend_pools_of_others() {
    let account = Account::start(Cloud::Azure).await;
    let mut declared = single_master();
    group(&mut declared, "masters").open_ports = vec![Port { number: 8443, protocol: Protocol::Tcp }.into()];
    group(&mut declared, "masters").disks = vec![Disk { size_gib: 10, mount: "/data".to_owned() }];
    let cluster = account.declare(declared).await;
    Command::Apply.run(&cluster).await;

    let balancer = format!("{GROUP}/providers/Microsoft.Network/loadBalancers/theirs");
    let pools = json!({ "backendAddressPools": [{ "name": "pool" }] });
    put(&account, &json!({ "id": balancer, "sku": { "name": "Standard" }, "properties": pools })).await;
    let mut interface = object(&account, "networkInterfaces", "masters-1").await;
    let pools = "/properties/ipConfigurations/0/properties/loadBalancerBackendAddressPools";
    *interface.pointer_mut(pools).unwrap() =
        json!([{ "id": format!("{balancer}/backendAddressPools/pool") }]);
    put(&account, &interface).await;
    let mut disk = object(&account, "disks", "volume").await;
    (disk["id"], disk["tags"]) =
        (json!(format!("{GROUP}/providers/Microsoft.Compute/disks/theirs")), json!({}));
    put(&account, &disk).await;
    let mut machine = object(&account, "virtualMachines", "masters-1").await;
    let disks = "/properties/storageProfile/dataDisks";
    *machine.pointer_mut(disks).unwrap() =
        json!([{ "lun": 5, "createOption": "Attach", "managedDisk": { "id": disk["id"] } }]);
    put(&account, &machine).await;

    Command::Apply.run(&cluster).await;
    assert_nothing_to_do(&account, &cluster).await;
    for (kind, pointer) in [("networkInterfaces", pools), ("virtualMachines", disks)] {
        let repaired = object(&account, kind, "masters-1").await;
        let links = repaired.pointer(pointer).unwrap().to_string();
        assert!(links.contains("/theirs") && links.contains("/castrum-"), "{links}");
    }

    cluster.cloud.remove(&"here/machine/masters-1".parse().unwrap()).await.unwrap();
    let calls = account.proxy.take_calls();
    let calls = mutations(&calls);
    assert!(
        calls[0].starts_with("PUT") && calls[0].contains("networkInterfaces"),
        "not drained first: {calls:#?}"
    );
    assert_eq!(account.ask::<Vec<Value>>("objects", json!({ "kind": "disks" })).await.len(), 2);
}

#[tokio::test]
async fn machines_in_a_region_without_zones_get_their_identity_and_a_closed_firewall() {
    let account = Account::start(Cloud::Azure).await;
    let identity = format!("{GROUP}/providers/Microsoft.ManagedIdentity/userAssignedIdentities/nodes");
    let mut declared = three_roles();
    let settings =
        json!({ "region": "westcentralus", "zones": [], "admin": ["100.64.113.0/24", "100.64.113.7/32"] });
    site_settings(&mut declared).extend(settings.as_object().unwrap().clone());
    group(&mut declared, "agents").settings.insert("identity".to_owned(), json!(identity));
    let cluster = account.declare(declared).await;
    Command::Apply.run(&cluster).await;
    assert_nothing_to_do(&account, &cluster).await;

    let agent = object(&account, "virtualMachines", "agents-1").await;
    assert_eq!(agent["identity"]["userAssignedIdentities"], json!({ identity: {} }));
    assert_eq!(agent["properties"]["storageProfile"]["imageReference"]["version"], "0.20250210.1000");
    assert!(agent["zones"].is_null());
    assert!(object(&account, "virtualMachines", "masters-1").await["identity"].is_null());

    let firewall = object(&account, "networkSecurityGroups", "nodes-firewall").await;
    let rules: Vec<_> = firewall["properties"]["securityRules"]
        .as_array()
        .unwrap()
        .iter()
        .map(|rule| &rule["properties"])
        .collect();
    let last = rules.iter().max_by_key(|rule| rule["priority"].as_u64()).unwrap();
    assert_eq!(
        [&last["access"], &last["sourceAddressPrefix"], &last["destinationPortRange"]],
        ["Deny", "*", "*"]
    );
    let to_agents = format!("-nodes-{}\"", Role::Agent.as_str());
    let open: Vec<_> =
        rules.iter().filter(|rule| rule["access"] == "Allow" && rule["sourceAddressPrefix"] == "*").collect();
    assert!(!open.is_empty() && !json!(open).to_string().contains(&to_agents), "{open:#?}");
    assert!(
        !account.inventory().await.0.concat().contains("100.64.113.7"),
        "the covered range should be omitted"
    );
}

#[tokio::test]
async fn preflight_names_missing_permissions_and_unusable_settings() {
    let account = Account::start(Cloud::Azure).await;
    let cluster = account.declare(single_master()).await;
    let missing_identity = format!("{GROUP}/providers/Microsoft.ManagedIdentity/userAssignedIdentities/none");
    for (setting, value, expected) in [
        (INSTANCE_TYPE, "Standard_A2_v2", "does not support premium disks"),
        (INSTANCE_TYPE, "Standard_D2ps_v5", "amd64"),
        (INSTANCE_TYPE, "Standard_D8s_v5", "not offered in the zone `2`"),
        ("identity", &missing_identity, "/none` does not exist"),
    ] {
        let failures = preflight(&cluster, |machine| {
            machine.zone = Some("2".to_owned());
            machine.group_settings.insert(setting.to_owned(), json!(value));
        });
        let failures = failures.await;
        assert!(failures.contains(expected), "{value}: {failures}");
    }
    let failures =
        preflight(&cluster, |machine| machine.image = Some("Debian:debian-13:13-gen2:0.1".to_owned())).await;
    assert!(failures.contains("13-gen2:0.1` does not exist"), "{failures}");

    let mut declared = single_master();
    *site_settings(&mut declared) = account.private_site_in_existing_network("10.77.1.0/24").await;
    site_settings(&mut declared).get_mut("network").unwrap()["subnets"] = json!(["typo"]);
    let failures = preflight(&account.declare(declared).await, |_| {}).await;
    assert!(failures.contains("has no subnet `typo`"), "{failures}");

    let action = "Microsoft.Network/networkSecurityGroups/join/action";
    account.ask::<Value>("revoke", json!({ "action": action })).await;
    let failures = preflight(&cluster, |_| {}).await;
    assert!(failures.ends_with(&format!(": {action}")), "{failures}");
}

#[tokio::test]
async fn throttled_poll_is_reported_and_the_next_call_completes_the_operation() {
    let account = Account::start(Cloud::Azure).await;
    let cluster = account.declare(single_master()).await;
    let network = request(&cluster, "here/network/nodes");
    account.ask::<Value>("throttle-polls", json!({ "count": 1 })).await;
    let failure = cluster.cloud.ensure(&network).await.unwrap_err();
    assert_eq!((failure.class, failure.retry_after_ms), (FailureClass::Throttled, Some(1_000)));
    assert!(cluster.cloud.ensure(&network).await.unwrap().resource.ready);
    let calls = account.proxy.take_calls();
    assert_eq!(mutations(&calls).iter().filter(|call| call.starts_with("PUT")).count(), 1);
}

#[tokio::test]
async fn cli_login_is_used_only_if_the_environment_selects_no_credential() {
    let account = Account::start(Cloud::Azure).await;
    let dir = tempfile::tempdir().unwrap();
    let token = json!({ "accessToken": "emulated-access-token", "expires_on": 4_102_444_800_u64, "tokenType": "Bearer" });
    let az = dir.path().join("az");
    let log = dir.path().join("log");
    fs::write(&az, format!("#!/bin/sh\necho \"$*\" >> '{}'\necho '{token}'\n", log.display())).unwrap();
    fs::set_permissions(&az, fs::Permissions::from_mode(0o755)).unwrap();
    let preflight_with = async |variables: &[(&str, &str)]| {
        let mut environment: BTreeMap<_, _> =
            account.environment.keys().map(|name| (name.clone(), String::new())).collect();
        environment.insert("PATH".to_owned(), format!("{}:/usr/bin:/bin", dir.path().display()));
        environment.extend(variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())));
        let program = write_wrapper(Cloud::Azure, dir.path(), &environment);
        let provider =
            start_provider(Cloud::Azure, &program, &CLUSTER.parse().unwrap(), &account.settings).await;
        provider.unwrap().preflight(&[]).await
    };

    let endpoint = &account.environment["IDENTITY_ENDPOINT"];
    for variables in [
        [("IDENTITY_ENDPOINT", endpoint.as_str()), ("IDENTITY_HEADER", "hunter2")],
        [("AZURE_CLIENT_SECRET", "hunter2"), ("AZURE_TENANT_ID", "")],
    ] {
        let failures = preflight_with(&variables).await;
        assert!(matches!(&failures[..], [failure] if failure.class == FailureClass::Denied), "{failures:#?}");
        assert!(!format!("{failures:?}").contains("hunter2") && !log.exists(), "{failures:#?}");
    }
    assert_eq!(preflight_with(&[]).await, []);
    let calls = fs::read_to_string(log).unwrap();
    assert!(calls.lines().count() == 1 && calls.contains("--subscription 00000000-"), "{calls}");

    fs::write(&az, "#!/bin/sh\necho 'ERROR: AADSTS700082: The token is too old.' >&2\nexit 1\n").unwrap();
    // If the provider went on to the next source, this `azd` would succeed before any call to the metadata service.
    let azd = dir.path().join("azd");
    let token = json!({ "token": "emulated-access-token", "expiresOn": "2100-01-01T00:00:00Z" });
    fs::write(&azd, format!("#!/bin/sh\necho '{token}'\n")).unwrap();
    fs::set_permissions(&azd, fs::Permissions::from_mode(0o755)).unwrap();
    let failure = preflight_with(&[]).await.remove(0);
    assert!(failure.message.contains("session has expired"), "{failure}");
    assert_eq!(failure.hint.unwrap(), "run `az login`");
}

fn client_secret(secret: &str) -> [(&str, &str); 4] {
    [
        ("AZURE_AUTHORITY_HOST", BEHIND_PROXY),
        ("AZURE_TENANT_ID", "tenant"),
        ("AZURE_CLIENT_ID", "client"),
        ("AZURE_CLIENT_SECRET", secret),
    ]
}

#[tokio::test]
async fn proxy_with_a_private_ca_is_used_except_for_managed_identities() {
    let mut account = Account::start(Cloud::Azure).await;
    let proxy = HttpsProxy::start(&account).await;
    account.settings.insert("endpoint".to_owned(), json!(BEHIND_PROXY));
    proxy.assert_is_used(&account, &client_secret("test-secret")).await;
    assert_eq!(access::preflight_with(&account, &proxy.variables(&BROKEN_PROXY)).await, []);
}

#[tokio::test]
async fn expired_client_secret_is_reported_as_expired() {
    let account = Account::start(Cloud::Azure).await;
    let proxy = HttpsProxy::start(&account).await;
    let failure = access::preflight_with(&account, &proxy.variables(&client_secret("old"))).await.remove(0);
    assert_eq!(failure.message, "the Azure client secret has expired (AADSTS7000222)");
}

#[tokio::test]
async fn size_is_selected_from_a_family_that_has_quota() {
    let account = Account::start(Cloud::Azure).await;
    account.ask::<Value>("family-quotas", json!({ "standardDLSv5Family": 0, "standardDSv5Family": 0 })).await;
    let mut cluster = account.declare(single_master()).await;
    let failures = preflight(&cluster, |_| {}).await;
    assert!(failures.contains("quota `standardDLSv5Family`"), "{failures}");

    account.ask::<Value>("family-quotas", json!({ "standardDSv5Family": 2 })).await;
    cluster.restart().await;
    Command::Apply.run(&cluster).await;
    let machine = object(&account, "virtualMachines", "masters-1").await;
    assert_eq!(machine["properties"]["hardwareProfile"]["vmSize"], "Standard_D2s_v5");
}
