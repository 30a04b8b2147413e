//! Buildbot, which builds a private repository when Gitea calls its webhook.

use serde_json::{Value, json};

use super::{back_up_and_verify, gitea, install, secret_value};
use crate::kubernetes::http::{Response, curl};
use crate::world::{SETTLE_TIMEOUT, TestCluster, poll_until};

const HOST: &str = "ci.example.org";
/// Buildbot's result codes.
const SUCCESS: u64 = 0;
const FAILURE: u64 = 2;

pub(super) fn buildbot(world: &TestCluster) {
    let repository = json!({
        "url": "http://git/admin/shop.git",
        "username": "admin",
        "secrets": { "TOKEN": "hidden-token" },
        "steps": ["echo \"$(cat message) with $TOKEN\"", "grep -q good message"],
    });
    let ci = json!({
        "chart": "castrum/buildbot",
        // Only the webhook can start a build within the test's time.
        "values": { "host": HOST, "pollSeconds": 86_400, "repositories": { "shop": repository } },
        "secrets": { "repositories.shop.password": "generated:git.password" },
    });
    install(world, json!({ "git": gitea::entry(), "ci": ci }));

    let git = gitea::Client::connect(world);
    git.create_repository("shop");
    let config = json!({ "url": secret_value(world, "ci", "BUILDBOT_WEBHOOK_URL"), "content_type": "json" });
    git.post("/repos/admin/shop/hooks", &json!({ "type": "gitea", "active": true, "config": config }));

    let credentials = format!("admin:{}", secret_value(world, "ci", "BUILDBOT_PASSWORD"));
    let build = |path: &str| {
        request(world, &format!("/api/v2/builds/{path}"), &["--user", &credentials]).into_result()
    };
    for (number, message, expected) in [("1", "good", SUCCESS), ("2", "bad", FAILURE)] {
        git.push("shop", message);
        let result = poll_until(SETTLE_TIMEOUT, "the build to finish", || {
            let body = build(number)?;
            let parsed: Value = serde_json::from_str(&body).expect("JSON");
            parsed["builds"][0]["results"].as_u64().ok_or(body)
        });
        assert_eq!(result, expected, "the build of `{message}`");
    }
    let log = build("1/steps/step-1/logs/stdio/raw").expect("the step's log");
    assert!(log.contains("good with <shop.secrets.TOKEN>") && !log.contains("hidden-token"), "{log}");

    for path in ["/api/v2/builds", "/change_hook/poller"] {
        assert_eq!(request(world, path, &[]).status, 401, "{path}");
    }

    back_up_and_verify(world, "ci");
}

fn request(world: &TestCluster, path: &str, args: &[&str]) -> Response {
    let url = format!("http://{}{path}", world.address("public-1"));
    curl(world, &[&["--header", &format!("Host: {HOST}"), &url], args].concat())
}
