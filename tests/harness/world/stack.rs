//! Selects and configures the stack of a YAML blueprint. Every project has its own copy of the example stack.

use std::fs;
use std::path::Path;

use super::{TestCluster, test_version};

/// Writes the example stack to the directory `stack` of a project.
pub fn write_example(project: &Path) {
    for (path, text) in castrum_config::stacks::example() {
        let path = project.join("stack").join(path);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(path, text).expect("the file is written");
    }
}

impl TestCluster {
    /// Replaces the example stack with Kubernetes, and adds timeouts that a busy machine can meet.
    pub fn use_kubernetes(&self) {
        let name = std::env::var("CASTRUM_TEST_STACK").unwrap_or_else(|_| "kubernetes".to_owned());
        let version = test_version().map_or_default(|version| format!(", version: {version}"));
        let limits = "rollout: { minReady: 3s }\ntimeouts: { boot: 10m, ready: 8m, heartbeat: 2m }";
        self.edit("stack: { name: ./stack", &format!("{limits}\nstack: {{ name: {name}{version}"));
    }

    /// Adds fields, such as `settings: { ... }`, to the blueprint's `stack`.
    pub fn configure_stack(&self, fields: &str) {
        self.edit("stack: {", &format!("stack: {{ {fields},"));
    }

    /// Replaces `from` with `to` in a file of the example stack. Panics if `from` does not occur.
    pub fn edit_stack(&self, file: &str, from: &str, to: &str) {
        super::edit_file(&self.dir().join("stack").join(file), from, to);
    }

    /// Runs the example stack's etcdctl on a master, and returns its trimmed output.
    pub fn etcdctl(&self, master: &str, args: &str) -> String {
        self.exec(master, &format!("{ETCDCTL} {args}")).trim().to_owned()
    }

    /// The page that the example stack serves on a node.
    pub fn page(&self, node: &str) -> String {
        let url = format!("http://{}/", self.address(node));
        crate::kubernetes::http::curl(self, &[&url]).into_result().expect("a page").trim().to_owned()
    }
}

/// Calls the local etcd member of the example stack.
pub const ETCDCTL: &str = "/opt/castrum/active/etcd/store/usr/bin/etcdctl --endpoints https://127.0.0.1:2379 \
    --cacert /var/lib/castrum/pki/ca.crt --cert /var/lib/castrum/pki/node.crt --key /var/lib/castrum/pki/node.key";
