//! An admission webhook for objects named `judged`. No image here has a TLS server, so this machine's Python joins a pod's network.

use std::process::{Child, Stdio};

use serde_json::json;

use super::traffic::Server;
use crate::world::{TestCluster, shell};

pub struct Webhook(Child);

impl Webhook {
    pub fn start(world: &TestCluster, server: &Server) -> Self {
        let identity = world.dir().join("webhook.pem");
        let authority = shell(
            r#"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=judge -addext subjectAltName=DNS:judge.default.svc \
                 -keyout "$1" -out "$1.crt" 2>/dev/null
               cat "$1.crt" >>"$1"; base64 -w0 "$1.crt""#,
            &[&identity],
        );

        let mut command = server.python("webhook.py");
        command.arg(identity);
        let webhook =
            Self(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("Python starts"));

        world.kubectl_line(&format!("label pod {} judge=yes", server.pod));
        world.apply_object(&json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": { "name": "judge" },
            "spec": { "selector": { "judge": "yes" }, "ports": [{ "port": 443, "targetPort": 8443 }] },
        }));
        world.apply_object(&json!({
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": "ValidatingWebhookConfiguration",
            "metadata": { "name": "judge" },
            "webhooks": [{
                "name": "judge.example.org",
                "admissionReviewVersions": ["v1"],
                "sideEffects": "None",
                "clientConfig": { "caBundle": authority, "service": { "namespace": "default", "name": "judge" } },
                "rules": [{ "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["configmaps"] }],
                "matchConditions": [{ "name": "judged", "expression": "object.metadata.name == 'judged'" }],
            }],
        }));
        webhook
    }
}

impl Drop for Webhook {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}
