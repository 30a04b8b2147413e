//! The collected logs, as teams and administrators read them.

use serde_json::{Value, json};

use super::{TIMEOUT, User};
use crate::kubernetes::assert_printed;
use crate::kubernetes::workloads::SYSTEM_IMAGE;
use crate::world::{RunOutput, Scenario, TestCluster, ok_if, poll_until, scenario};

pub const SCENARIOS: &[Scenario] = &[
    scenario("exact logs", &logs_are_what_the_app_wrote),
    scenario("log permissions", &rbac_decides_who_reads_which_logs),
    scenario("lying forwarder", &agent_writes_only_as_itself_and_reads_nothing),
    scenario("noisy pod", &noisy_pod_loses_only_its_own_history),
];

const API: &str = "/apis/observability.castrum.internal/v1";

pub fn configure(world: &TestCluster) {
    world.set("stack.settings.log-server.maxSizeMiB", json!(64));
}

/// Starts a pod on `agents-1` that runs `script` once, and returns its generated name.
pub fn start_pod(world: &TestCluster, namespace: &str, script: &str) -> String {
    let name = format!("writer-{}", jiff::Timestamp::now().as_microsecond());
    world.apply_object(&json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "namespace": namespace, "name": name },
        "spec": {
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 0,
            "nodeSelector": { "kubernetes.io/hostname": "agents-1" },
            "containers": [{ "name": "main", "image": SYSTEM_IMAGE, "command": ["/bin/sh", "-c", script] }],
        },
    }));
    name
}

#[track_caller]
pub fn items(ran: &RunOutput) -> Vec<Value> {
    assert_eq!(ran.code, 0, "{}", ran.tail());
    let document: Value = serde_json::from_str(&ran.stdout).expect("JSON");
    document["items"].as_array().expect("a list").clone()
}

/// The administrator's search over SSH. The arguments in `filters` have no spaces.
#[track_caller]
fn search(world: &TestCluster, filters: &str) -> Vec<Value> {
    let args: Vec<_> = ["logs", "--output=json"].into_iter().chain(filters.split(' ')).collect();
    items(&world.run_ok(&args))
}

#[track_caller]
pub fn await_match(world: &TestCluster, filters: &str) {
    poll_until(TIMEOUT, filters, || ok_if(!search(world, filters).is_empty()));
}

fn logs_are_what_the_app_wrote(world: &TestCluster) {
    // The kubelet prints no time for a line that falls between the pieces of another, so the long one waits.
    let script = r#"
        echo failure >&2; busybox sleep 2
        printf ' a\tb  \033[31m "c" \\n \000 d \n\n'
        printf 'same\nsame\nsame\n'
        busybox yes € | busybox head -n 40000 | busybox tr -d '\n'; echo
        busybox seq 2000
        printf 'last words'"#;
    let pod = start_pod(world, "shop", script);
    let mut expected =
        [" a\tb  \x1b[31m \"c\" \\n \0 d ", "", "same", "same", "same"].map(str::to_owned).to_vec();
    expected.push("€".repeat(40_000));
    expected.extend((1..=2000).map(|number| number.to_string()));
    expected.push("last words".to_owned());

    await_match(world, &format!("--pod={pod} --grep=^last"));
    let by_kubelet = world.kubectl_line(&format!("logs -n shop {pod} --timestamps"));
    world.kubectl_line(&format!("delete pod -n shop {pod}"));

    let lines =
        items(&User::new(world, "vera").castrum(&["logs", "--pod", &pod, "--lines=5000", "--output=json"]));
    let messages = |stream: &str| -> Vec<_> {
        let of_stream = lines.iter().filter(|line| line["stream"] == stream);
        of_stream.map(|line| line["message"].as_str().expect("a message")).collect()
    };
    assert!(messages("stdout") == expected, "{:.2000}", format!("{:?}", messages("stdout")));
    assert_eq!(messages("stderr"), ["failure"]);
    assert!(lines == search(world, &format!("--pod={pod} --lines=5000")), "SSH and the API differ");

    let failure = lines.iter().find(|line| line["stream"] == "stderr").expect("a line");
    assert!(
        by_kubelet.contains(&format!("{} failure", failure["time"].as_str().expect("a time"))),
        "{failure}"
    );

    let text = world.run_ok(&["logs", "--pod", &pod, "--grep=31m"]).stdout;
    assert!(text.contains("a\tb") && !text.contains('\x1b'), "{text:?}");
}

fn rbac_decides_who_reads_which_logs(world: &TestCluster) {
    let vera = User::new(world, "vera");
    let mallory = User::new(world, "mallory");
    let pods =
        ["shop", "rival"].map(|namespace| start_pod(world, namespace, &format!("echo words-of-{namespace}")));
    for pod in &pods {
        await_match(world, &format!("--pod={pod}"));
    }

    assert_printed(&vera.castrum(&["logs", "--namespace=shop", "--pod", &pods[0]]), &["words-of-shop"]);
    let own = mallory.castrum(&["logs", "--grep=words-of-"]).stdout;
    assert!(own.contains("words-of-rival") && !own.contains("words-of-shop"), "{own}");
    for filter in ["--namespace=shop", "--component=audit"] {
        let refused = mallory.castrum(&["logs", filter]);
        assert!(refused.code != 0 && refused.stdout.is_empty(), "{}", refused.tail());
    }

    let get = |path: &str| mallory.try_kubectl(&format!("get --raw={API}/{path}"));
    assert!(get("namespaces/rival/logs?pod=&grep=words").expect("her own logs").contains("words-of-rival"));
    for (path, refusal) in [
        ("namespaces/shop/logs", "Forbidden"),
        ("clusterlogs?namespace=rival", "Forbidden"),
        ("namespaces/rival/clusterlogs", "Forbidden"),
        ("namespaces/rival/logs?namespace=shop", "BadRequest"),
        ("namespaces/rival/logs?component=audit", "BadRequest"),
        ("namespaces/rival/logs?lines=1000000", "BadRequest"),
        ("namespaces/rival/logs?grep=(.%7B999%7D)%7B999%7D", "BadRequest"),
        ("namespaces/rival/logs/..%2F..%2Fshop%2Flogs", "Error"),
    ] {
        let error = get(path).expect_err(path);
        assert!(error.contains(refusal), "{path}: {error}");
    }

    world.kubectl_line("create clusterrolebinding log-viewer --clusterrole=view --user=viewer");
    let as_viewer = |path: &str| world.try_kubectl_line(&format!("--as=viewer get --raw={API}/{path}"));
    poll_until(TIMEOUT, "the role binding", || as_viewer("namespaces/shop/logs"));
    let audit = as_viewer("clusterlogs?component=audit");
    world.kubectl_line("delete clusterrolebinding log-viewer");
    assert!(audit.expect_err("a refusal").contains("Forbidden"));

    assert!(world.kubectl_line(&format!("get --raw={API}/clusterlogs?component=audit")).contains("auditID"));
    assert!(search(world, "--grep=auditID").iter().all(|line| line["source"] != "audit"));
    world.kubectl_line(&format!("delete pod -n shop {}", pods[0]));
    world.kubectl_line(&format!("delete pod -n rival {}", pods[1]));
}

fn agent_writes_only_as_itself_and_reads_nothing(world: &TestCluster) {
    let send = |node: &str, identity: &str, port: u16, text: &str| {
        let master = world.address("masters-1");
        let identity = format!("/opt/castrum/active/{identity}");
        let script = format!(
            "printf '%s\\n' '{text}' | timeout 5 openssl s_client -quiet -connect {master}:{port} \
             -cert {identity}.crt -key {identity}.key 2>/dev/null || true"
        );
        world.exec(node, &script)
    };

    let now = jiff::Timestamp::now();
    let mark = format!("forged-{}", now.as_microsecond());
    let sources =
        ["../masters-1/kubelet", "pod/../../masters-1", "/var/log/pods/.._.._1/masters-1/0.log", "kubelet"];
    let message = format!("{now} stdout F {mark}");
    let lines = sources
        .map(|source| json!({ "time": now.to_string(), "source": source, "message": message }).to_string());
    send("agents-1", "log-forwarder/secrets/client", 6514, &lines.join("\n"));

    await_match(world, &format!("--grep={mark}$ --component=kubelet"));
    let files = world.exec("masters-1", &format!("cd /var/lib/castrum/logs && grep -rl '{mark}\"' ."));
    assert!(files.lines().all(|file| file.starts_with("./agents-1/kubelet/")), "{files}");

    // The firewall also keeps agents from this port, so the forwarder of a master tries it.
    assert_eq!(send("masters-1", "log-forwarder/secrets/client", 6515, "{}"), "");
    assert!(send("masters-1", "observability-api/secrets/logs", 6515, "{}").contains("items"));
}

fn noisy_pod_loses_only_its_own_history(world: &TestCluster) {
    let quiet = start_pod(world, "shop", "echo history");
    await_match(world, &format!("--pod={quiet}"));

    let script = "echo history; line=$(busybox seq -s- 3000); busybox sleep 10
        while busybox sleep 1; do busybox yes $line | busybox head -n 150; done";
    let noisy = start_pod(world, "shop", script);
    let first_line = format!("--pod={noisy} --grep=^history");
    await_match(world, &first_line);

    // A search would read the whole flood each time.
    let directory = format!("/var/lib/castrum/logs/agents-1/pod/shop/{noisy}");
    poll_until(TIMEOUT, "the noisy pod to lose its first line", || {
        ok_if(world.exec("masters-1", &format!("grep -rl history {directory} || true")).is_empty())
    });
    world.kubectl_line(&format!("delete pods -n shop {quiet} {noisy}"));

    assert_eq!(search(world, &first_line).len(), 0);
    assert_eq!(search(world, &format!("--pod={noisy} --lines=1")).len(), 1);
    assert_eq!(search(world, &format!("--pod={quiet}")).len(), 1);
    let used = world.exec("masters-1", "du -sm /var/lib/castrum/logs | cut -f1");
    assert!(used.trim().parse::<u32>().expect("a number") <= 65, "{used} MiB");
}
