//! Forges the Secrets in which Helm stores releases, as the user `mallory`, who has `edit` in the namespace `tenant`.

use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use crate::world::TestCluster;

pub const DIGEST_LABEL: &str = "castrum.internal/digest";
/// The arguments of `castrum` that write the tenant's kubeconfig.
pub const ISSUE_KUBECONFIG: &[&str] = &["kubeconfig", "--user", "mallory", "--out", "mallory.yaml"];

/// Adds the user and a release `site` in her namespace to the blueprint.
pub fn declare_tenant(world: &TestCluster) {
    world.set("stack.settings.rbac.users.mallory.roles", json!([{ "role": "edit", "namespace": "tenant" }]));
    world.write("site/all.yaml", "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: site}\n");
    world.set("software.site", json!({ "manifests": "./site", "namespace": "tenant" }));
}

/// Creates the object that the forged records try to delete.
pub fn create_victim(world: &TestCluster) {
    world.kubectl_line("create namespace victim");
    world.kubectl_line("create -n victim configmap precious");
}

/// `verb` is `create` or `replace`.
pub fn try_as_tenant(world: &TestCluster, verb: &str, object: &Value) -> Result<String, String> {
    world.write("attack.json", &object.to_string());
    world.try_kubectl_line(&format!(
        "{verb} --kubeconfig=mallory.yaml --validate=false --filename=attack.json"
    ))
}

/// A hostile record with Castrum's label.
pub fn forged_secret(release: &str, revision: u32) -> Value {
    let record = json!({
        "name": release,
        "namespace": "tenant",
        "version": revision,
        "info": { "status": "deployed" },
        "chart": { "metadata": { "name": "manifests", "version": "1.0.0" } },
        "manifest": "",
    });
    let labels = json!({
        "owner": "helm",
        "name": release,
        "version": revision.to_string(),
        "status": "deployed",
        DIGEST_LABEL: "0123456789ab",
    });
    json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "namespace": "tenant", "name": format!("sh.helm.release.v1.{release}.v{revision}"), "labels": labels },
        "data": { "release": encode_with_attacks(record) },
    })
}

pub fn without_castrum_label(mut secret: Value) -> Value {
    secret["metadata"]["labels"].as_object_mut().expect("labels").remove(DIGEST_LABEL);
    secret
}

pub fn undecodable(mut secret: Value) -> Value {
    secret["data"]["release"] = BASE64.encode("x").into();
    secret
}

/// The deployed record of `release`, with the attacks added.
pub fn tampered_secret(world: &TestCluster, release: &str) -> Value {
    let list = world
        .kubectl_line(&format!("get -n tenant secrets -l owner=helm,name={release},status=deployed -o json"));
    let mut secret = serde_json::from_str::<Value>(&list).expect("JSON")["items"][0].take();

    let text = BASE64.decode(secret["data"]["release"].as_str().expect("a record")).expect("base64");
    let compressed = BASE64.decode(text).expect("base64");
    let record = serde_json::from_reader(GzDecoder::new(&compressed[..])).expect("JSON");

    secret["data"]["release"] = encode_with_attacks(record).into();
    secret
}

/// Adds a hook that makes the tenant an administrator, and claims an object of the victim.
fn encode_with_attacks(mut record: Value) -> String {
    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRoleBinding",
        "metadata": { "name": "takeover" },
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin" },
        // A kubeconfig from version 0.1.0 has a certificate instead of a token.
        "subjects": [
            { "kind": "User", "name": "mallory" },
            { "kind": "ServiceAccount", "namespace": "castrum-users", "name": "mallory" },
        ],
    });
    record["hooks"] = json!([{
        "name": "takeover",
        "kind": "ClusterRoleBinding",
        "manifest": binding.to_string(),
        "events": ["pre-delete", "pre-rollback", "pre-upgrade"],
    }]);

    let claimed = "\n---\napiVersion: v1\nkind: ConfigMap\nmetadata: {name: precious, namespace: victim}\n";
    record["manifest"] = [record["manifest"].as_str().expect("a manifest"), claimed].concat().into();

    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(record.to_string().as_bytes()).expect("memory");
    BASE64.encode(BASE64.encode(encoder.finish().expect("memory")))
}

pub fn tenant_is_administrator(world: &TestCluster) -> bool {
    world.try_kubectl_line("get --kubeconfig=mallory.yaml -n kube-system secrets").is_ok()
}

/// Asks the API, and not Castrum.
#[track_caller]
pub fn assert_no_harm(world: &TestCluster) {
    assert!(!tenant_is_administrator(world), "the tenant has become an administrator");
    world.kubectl_line("get -n victim configmap/precious");
}
