//! An image from a registry for which the blueprint has no login. The tutorial covers a registry with one.

use serde_json::json;

use super::internet::REGISTRY_LOGIN;
use crate::kubernetes::assert_printed;
use crate::world::TestCluster;

const REGISTRY: &str = "other.example.org";

pub fn pull_secret_also_serves_the_backup_check(world: &TestCluster) {
    // Kubernetes 1.35 enables this by default.
    world.set("stack.settings.kubelet.config.featureGates.KubeletEnsureSecretPulledImages", json!(true));
    world.apply_ok();

    let check = json!(["/usr/bin/python3", "-c", "import os; os.listdir('/data')"]).to_string();
    let volume = json!({ "mountPath": "/data", "size": "100Mi", "backupCheck": check });
    let values = json!({ "image": format!("{REGISTRY}/shop:1"), "volume": volume });
    world.set("software.private", json!({ "chart": "castrum/app", "timeout": "40s", "values": values }));
    let refused = world.apply();
    assert_eq!(refused.code, 25, "{}", refused.tail());
    let hint = format!("hint: {REGISTRY} refused the pull");
    assert_printed(&refused, &[&hint, "`stack.settings.containerd.registryCredentials`"]);

    let (user, password) = REGISTRY_LOGIN.split_once(':').expect("a login");
    world.kubectl_line(&format!(
        "create secret docker-registry login --docker-server={REGISTRY} --docker-username={user} --docker-password={password}"
    ));
    world.set("software.private.values.imagePullSecret", json!("login"));
    world.remove("software.private.timeout");
    world.apply_ok();

    world.run_ok(&["backup", "create", "--release=private", "--to=private"]);
    assert_printed(&world.run_ok(&["backup", "verify", "--from=private"]), &[", checked"]);
    world.await_kubectl(&["get", "secrets", "--namespace=castrum-verify"], str::is_empty);

    world.remove("software.private");
    world.apply_ok();
    // The claim outlives its release, and would tie later scenarios to this server.
    world.kubectl_line("delete pvc private");
}
