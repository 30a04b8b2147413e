//! The masters back up into a bucket every minute, and the cluster is rebuilt from it.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::thread::sleep;
use std::time::{Duration, Instant};

use castrum_backup::{backup_name, now};
use castrum_model::backup::{BackupSubject, Verification};
use castrum_provider::PowerState;
use castrum_tests::backups::{BUCKET_URL, Bucket, KEY_ID, SECRET, own_address_for};
use serde_json::{Value, json};

use super::app::{App, IDLE};
use super::{FAILED, REFUSED, backup_key, records, run, sql};
use crate::e2e::watch::await_output;
use crate::kubernetes::{apply, assert_printed, printed, workloads};
use crate::volumes::{assert_ends, disable_monitoring};
use crate::world::{
    ExistingHosts, RunningProcess, SETTLE_TIMEOUT, TestCluster, ok_if, poll_until, run_scenarios, scenario,
    setup,
};

const DATABASE: &str = "default--data-db-0";
/// The beginnings of the backups' names.
const SUBJECTS: [&str; 3] = ["etcd", "images", DATABASE];
const CREDENTIAL_FILE: &str = "bucket.secret";
/// An object outside the cluster's directory, like the backups of version 0.1.0.
const FOREIGN_OBJECT: &str = "etcd-20200101T000000Z.age";
const IMAGE: &str = "registry.castrum.internal/team/test:1";
const PREFLIGHT_FAILED: i32 = 11;
/// Longer than a master waits for a response.
const STALL: Duration = Duration::from_secs(25);

#[test]
fn cluster_returns_from_its_bucket() {
    let world = TestCluster::kubernetes("bucket", &[("masters", "master", 3), ("agents", "agent", 1)]);
    disable_monitoring(&world);
    // It listens on the cluster's bridge, which the first scenario creates.
    let bucket = LazyCell::new(|| Bucket::start(world.address("masters-1")));

    run_scenarios(
        "bucket",
        &world,
        &[
            setup("install", &install),
            scenario("wrong credential", &|world| wrong_credential_is_refused(world, &bucket)),
            setup("schedule", &|world| masters_begin_to_back_up(world, &bucket)),
            scenario("agents", &|world| only_masters_have_the_credential(world, &bucket)),
            scenario("lost laptop", &fresh_checkout_fetches_the_keyring),
            scenario("late answer", &|world| late_answer_hides_no_backup(world, &bucket)),
            scenario("verification", &masters_restore_each_subject_as_a_test),
            scenario("alerts", &|world| problems_of_one_claim_fire_and_clear(world, &bucket)),
            scenario("power cut", &|world| backups_outlive_the_leader_and_a_stall(world, &bucket)),
            scenario("retention", &|world| old_backups_are_pruned(world, &bucket)),
            scenario("rebuild", &|world| cluster_is_rebuilt_on_another_provider(world, &bucket)),
            scenario("old masters", &|world| old_masters_neither_write_nor_prune(world, &bucket))
                .needs(&["rebuild"]),
        ],
    );
}

fn install(world: &TestCluster) {
    world.set("software.db", json!({ "chart": "castrum/postgresql" }));
    apply(world);
    sql(world, "db", "CREATE TABLE notes AS SELECT 'kept'");
    workloads::push_image(world);
    world.kubectl_line("create secret generic token --from-literal=value=kept");
}

fn declare_bucket(world: &TestCluster, bucket: &Bucket, secret: &str) {
    world.write(CREDENTIAL_FILE, &format!("{KEY_ID}:{secret}\n"));
    let private = fs::Permissions::from_mode(0o600);
    fs::set_permissions(world.dir().join(CREDENTIAL_FILE), private).expect("the mode is set");

    let section = json!({
        "to": BUCKET_URL,
        "endpoint": bucket.endpoint,
        "credentials": format!("file:{CREDENTIAL_FILE}"),
        "schedule": "* * * * *",
        "keep": { "last": 2 },
    });
    world.set("backup", section);
}

/// The times in the names of a subject's backups. Runs no CLI.
fn stored_times(world: &TestCluster, bucket: &Bucket, subject: &str) -> BTreeSet<String> {
    let files = bucket.keys(&format!("cluster-{}/records/{subject}-", world.id()));
    files.iter().map(|file| file.split_once('.').expect("an extension").0.to_owned()).collect()
}

/// The current time, as in a backup's name.
fn current_time() -> String {
    backup_name(&BackupSubject::Images, now()).replace("images-", "")
}

#[track_caller]
fn await_backups_after(world: &TestCluster, bucket: &Bucket, time: &str) {
    for subject in SUBJECTS {
        poll_until(SETTLE_TIMEOUT, &format!("a backup of {subject} after {time}"), || {
            let times = stored_times(world, bucket, subject);
            ok_if(times.iter().any(|taken| taken.as_str() > time)).map_err(|_| format!("{times:?}"))
        });
    }
}

fn wrong_credential_is_refused(world: &TestCluster, bucket: &Bucket) {
    let before = world.units();
    declare_bucket(world, bucket, "a-mistyped-secret");

    for line in ["preflight", "apply --dry-run", "apply --yes"] {
        let ran = run(world, line, PREFLIGHT_FAILED, "the credential was rejected");
        assert!(!printed(&ran, "a-mistyped-secret"), "{}", ran.tail());
    }
    assert_eq!(world.units(), before);

    let seen = bucket.requests().len();
    declare_bucket(world, bucket, SECRET);
    run(world, "apply --dry-run", 0, "This was a dry run");
    let requests = bucket.requests().split_off(seen);
    let only_reads = requests.iter().all(|request| matches!(request.method.as_str(), "GET" | "HEAD"));
    assert!(only_reads && !requests.is_empty(), "{requests:#?}");
}

fn masters_begin_to_back_up(world: &TestCluster, bucket: &Bucket) {
    let time = current_time();
    bucket.put(FOREIGN_OBJECT);
    declare_bucket(world, bucket, SECRET);

    run(world, "apply --yes", 0, "the recovery key is the file");
    await_backups_after(world, bucket, &time);
}

fn only_masters_have_the_credential(world: &TestCluster, bucket: &Bucket) {
    for secret in [SECRET, backup_key(world).as_str()] {
        let search = format!(
            "find /etc /opt /run /var/lib/castrum -xdev -type f -size -1024k -exec grep -lsF '{secret}' {{}} + || true"
        );
        assert_ne!(world.exec("masters-1", &search), "");
        assert_eq!(world.exec("agents-1", &search), "");
    }

    let agent = world.address("agents-1");
    assert!(bucket.requests().iter().all(|request| request.client != agent));
}

fn late_answer_hides_no_backup(world: &TestCluster, bucket: &Bucket) {
    let time = stored_times(world, bucket, DATABASE).pop_last().expect("a backup");
    let newest = format!("{DATABASE}-{time}");
    let late = Duration::from_secs(6);
    let _delay = bucket.delay(late, &format!("^{} GET .*/(index|records/{newest})", bucket.address));

    let started = Instant::now();
    let listed = records(world, "list");
    assert!(started.elapsed() >= late, "no request was delayed");
    assert!(listed.iter().any(|backup| backup.name == newest), "{newest} is missing: {listed:#?}");
}

fn masters_restore_each_subject_as_a_test(world: &TestCluster) {
    for subject in SUBJECTS {
        let result = poll_until(SETTLE_TIMEOUT, &format!("a test of {subject}"), || {
            let own = records(world, "list").into_iter().filter(|backup| backup.name.starts_with(subject));
            let mut results = own.map(|backup| backup.verification);
            results.find(|result| *result != Verification::Readable).ok_or_else(|| "no result".to_owned())
        });
        let has_passed =
            matches!(result, Verification::Restored { checked, .. } if checked || subject != DATABASE);
        assert!(has_passed, "{subject}: {result:?}");
    }
}

fn problems_of_one_claim_fire_and_clear(world: &TestCluster, bucket: &Bucket) {
    let app = App::start(world, "faulty", "agents-1", IDLE);
    let subject = format!("default/{}", app.claim);
    let back_up_and_verify = |code: i32, text: &str| {
        let backup = records(world, &format!("create --claim {subject}")).remove(0);
        run(world, &format!("backup verify {}", backup.name), code, text);
    };
    app.write("nonsense");
    app.annotate("backup-check", "busybox grep good /data/file");
    app.annotate("backup", "sometimes");
    back_up_and_verify(FAILED, "failed its test");
    let time = current_time();

    let watch = world.start(&["watch", "--interval=5s"]);
    await_alerts(&watch, "firing", &subject);
    let status = world.start(&["status"]).wait(SETTLE_TIMEOUT);
    assert_printed(
        &status,
        &[&format!("! {subject}: the annotation"), "has failed its test", "backups not healthy"],
    );
    assert_eq!(status.code, 25, "{}", status.tail());
    assert_eq!(subjects_with_problems(world), [subject.as_str(); 2]);
    await_backups_after(world, bucket, &time);

    app.write("good");
    app.annotate("backup", "freeze");
    back_up_and_verify(0, ", checked");
    await_alerts(&watch, "resolved", &subject);
    assert_eq!(subjects_with_problems(world), Vec::<Value>::new());

    watch.interrupt();
    watch.wait(SETTLE_TIMEOUT);
    drop(app);
    world.kubectl_line("wait --for=delete --timeout=3m pvc/data-faulty-0");
}

fn await_alerts(watch: &RunningProcess, status: &str, subject: &str) {
    for name in ["invalid-annotation", "verification-failed"] {
        await_output(watch, &format!("alert {name} {status}: {subject}: "));
    }
}

/// The subject of each problem in `castrum status`.
fn subjects_with_problems(world: &TestCluster) -> Vec<Value> {
    let ran = world.start(&["status", "-o", "json"]).wait(SETTLE_TIMEOUT);
    let status: Value = serde_json::from_str(&ran.stdout).expect("JSON");
    let problems = status["backups"]["problems"].as_array().expect("a list");
    problems.iter().map(|problem| problem["subject"].clone()).collect()
}

/// Runs no CLI. The leader stays off.
fn backups_outlive_the_leader_and_a_stall(world: &TestCluster, bucket: &Bucket) {
    // The leader dies just before it completes a snapshot, and its last request arrives late.
    let uploads = bucket.delay(SETTLE_TIMEOUT, "PUT .*/restic/.*/snapshots/");
    let seen = bucket.requests().len();
    let leader = poll_until(SETTLE_TIMEOUT, "an upload", || {
        let upload = bucket.requests().into_iter().skip(seen).find(|request| {
            request.method == "PUT"
                && request.path.contains("/restic/")
                && request.path.contains("/snapshots/")
        });
        upload.map(|request| request.client).ok_or_else(|| "none".to_owned())
    });
    let everything = bucket.delay(SETTLE_TIMEOUT, ".");
    world.cut_power(world.nodes().iter().find(|node| world.address(node) == leader).expect("a master"));

    poll_until(SETTLE_TIMEOUT, "a request of the next leader", || {
        ok_if(bucket.requests().iter().skip(seen).any(|request| request.client != leader))
    });
    let time = current_time();
    sleep(STALL);
    drop((uploads, everything));

    await_backups_after(world, bucket, &time);
}

/// The last two backups stay, and the last one that was restored as a test.
fn old_backups_are_pruned(world: &TestCluster, bucket: &Bucket) {
    let directory = format!("cluster-{}", world.id());
    for subject in SUBJECTS {
        let data_path =
            if subject == "etcd" { "/snapshots/etcd-".to_owned() } else { format!("/restic/{subject}-") };
        // An interrupted snapshot of etcd also leaves its marker for a day.
        let is_data = |path: &str| {
            path.contains(&data_path) && path.contains("/snapshots/") && !path.contains(".pending")
        };

        poll_until(SETTLE_TIMEOUT, &format!("the old backups of {subject} to be pruned"), || {
            let prefix = format!("/records/{subject}-");
            let requests = bucket.requests();
            let taken: BTreeSet<_> = requests
                .iter()
                .filter_map(|request| Some(request.path.split_once(&prefix)?.1.split_once('.')?.0))
                .collect();
            let kept = stored_times(world, bucket, subject);
            let snapshots = bucket.keys(&directory).iter().filter(|key| is_data(key)).count();

            // The power cut can leave one snapshot without a record.
            let is_freed = snapshots <= kept.len() + 1
                && requests.iter().any(|request| request.method == "DELETE" && is_data(&request.path));
            let has_newest = taken.iter().rev().take(2).all(|time| kept.contains(*time));
            ok_if(taken.len() > kept.len() && kept.len() <= 3 && has_newest && is_freed)
                .map_err(|_| format!("{snapshots} snapshots, and the records {kept:?} of {taken:?}"))
        });
    }
    assert_eq!(bucket.keys(FOREIGN_OBJECT).len(), 1);
}

fn fresh_checkout_fetches_the_keyring(world: &TestCluster) {
    let laptop = world.dir().join("laptop");
    fs::create_dir_all(&laptop).expect("a directory");
    for file in ["cluster.yaml", "castrum.lock", CREDENTIAL_FILE] {
        fs::copy(world.dir().join(file), laptop.join(file)).expect("a copy");
    }
    let command = |line: &str| {
        let mut command = world.castrum_in(&laptop);
        command.args(line.split(' ')).env("XDG_CONFIG_HOME", laptop.join("config"));
        command
    };

    world.write("laptop/code", &world.run_ok(&["keys", "recovery-code"]).stdout);
    let code = fs::File::open(laptop.join("code")).expect("a file");
    assert!(command("keys recovery-code --enter").stdin(code).status().expect("castrum runs").success());

    let start = |line: &str| RunningProcess::start(command(line), &laptop);
    let recovered = assert_ends(start("state recover --yes"), 0, "fetched the keyring");
    assert!(!printed(&recovered, "re-enroll"), "{}", recovered.tail());
    assert_ends(start("kubectl -- get nodes"), 0, "masters-1");
    // A new keyring would have locked the first directory out.
    world.run_ok(&["node", "ssh", "masters-1", "--", "true"]);
}

/// Creates a project with only the files of the Git repository, the bucket's credential and the recovery key.
fn create_checkout(world: &TestCluster, hosts: &ExistingHosts) {
    let checkout = world.dir().join("checkout");
    fs::create_dir_all(checkout.join("config/castrum/keys")).expect("a directory");
    for file in ["castrum.lock", CREDENTIAL_FILE, &format!("config/castrum/keys/{}", world.id())] {
        fs::copy(world.dir().join(file), checkout.join(file)).expect("a copy");
    }

    let mut blueprint: Value =
        serde_json::from_slice(&fs::read(world.blueprint()).expect("a file")).expect("JSON");
    blueprint["sites"] = json!({ "rack": { "provider": "ssh" } });
    blueprint["groups"] =
        json!({ "masters": hosts.group("master", "rack", 1), "workers": hosts.group("agent", "rack", 2) });
    // That leaves backups which the old masters would take and prune.
    blueprint["backup"]["schedule"] = json!("@monthly");
    blueprint["backup"]["keep"]["last"] = json!(100);
    world.write("checkout/cluster.yaml", &blueprint.to_string());
}

fn start_in_checkout(world: &TestCluster, line: &str) -> RunningProcess {
    let checkout = world.dir().join("checkout");
    let mut command = world.castrum_in(&checkout);
    command.args(line.split(' ')).env("XDG_CONFIG_HOME", checkout.join("config"));
    RunningProcess::start(command, &checkout)
}

fn cluster_is_rebuilt_on_another_provider(world: &TestCluster, bucket: &Bucket) {
    sql(world, "db", "INSERT INTO notes VALUES ('later')");
    let time = current_time();
    run(world, "backup restore --all --confirm-lost --yes", REFUSED, "still answers");

    let hosts = ExistingHosts::create(world.dir(), 2);
    hosts.exec(1, &format!("ip route add {} via {}", bucket.address, own_address_for(hosts.address(1))));
    create_checkout(world, &hosts);
    let _logs = LogsOnFailure(&hosts);

    await_backups_after(world, bucket, &time);
    for (node, (_, power)) in world.machines() {
        if power == PowerState::On {
            world.cut_power(&node);
        }
    }
    let start = |line: &str| start_in_checkout(world, line);
    assert_ends(start("backup restore --all --yes"), REFUSED, "pass `--confirm-lost`");

    // The same command continues a rebuild that was killed before the volumes were back.
    let mut rebuild = start("backup restore --all --confirm-lost --yes");
    poll_until(SETTLE_TIMEOUT * 2, "the restore of etcd", || {
        assert!(!rebuild.has_ended(), "{}", rebuild.output(-1).tail());
        let output = rebuild.output(-1);
        ok_if(printed(&output, "deleted the Node")).map_err(|_| output.tail())
    });
    rebuild.kill();
    assert_ends(start("backup create"), REFUSED, "has not ended");
    assert_ends(start("backup restore --all --yes"), 0, "everything is healthy");

    assert_ends(start("kubectl -- exec db-0 -- psql -qtAc table/**/notes"), 0, "kept later");
    assert_ends(start("kubectl -- get secret token --output=jsonpath={.data.value}"), 0, "a2VwdA==");
    let pod = format!("kubectl -- run image --image={IMAGE} --restart=Never --command -- /bin/sh -c true");
    assert_ends(start(&pod), 0, "created");
    assert_ends(
        start("kubectl -- wait pod/image --for=jsonpath={.status.phase}=Succeeded --timeout=4m"),
        0,
        "met",
    );
    assert_ends(start("backup create"), 0, DATABASE);
}

/// The harness prints only the logs of `local` nodes.
struct LogsOnFailure<'a>(&'a ExistingHosts);

impl Drop for LogsOnFailure<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for host in ["rack-1", "rack-2"] {
                let line =
                    "for unit in agent backup volume-backup; do journalctl -u castrum-$unit -n 60; done";
                eprintln!("{}", self.0.exec_on(host, line).unwrap_or_else(|error| error));
            }
        }
    }
}

fn old_masters_neither_write_nor_prune(world: &TestCluster, bucket: &Bucket) {
    let quorum = ["masters-1", "masters-2"];
    let addresses = quorum.map(|node| world.address(node));
    let seen = bucket.requests().len();
    let their_requests = || -> Vec<_> {
        bucket
            .requests()
            .into_iter()
            .skip(seen)
            .filter(|request| addresses.contains(&request.client))
            .collect()
    };
    let minute = now().0 / 60_000;

    world.set_power(&quorum, PowerState::On);
    let fenced = "belongs to a restored or rebuilt cluster";
    let status =
        ["get", "configmap/backup-status", "--namespace=castrum-system", "--output=jsonpath={.data.value}"];
    world.await_kubectl(&status, |status| status.contains(fenced));

    poll_until(SETTLE_TIMEOUT, "the next backup to be due", || ok_if(now().0 / 60_000 > minute));
    let earlier = their_requests().len();
    poll_until(SETTLE_TIMEOUT, "further attempts", || ok_if(their_requests().len() > earlier + 2));

    let requests = their_requests();
    assert!(
        requests.iter().all(|request| matches!(request.method.as_str(), "GET" | "HEAD")),
        "{requests:#?}"
    );
    let attempt = world.start(&["backup", "create"]).wait(SETTLE_TIMEOUT);
    assert!(attempt.code != 0 && printed(&attempt, fenced), "{}", attempt.tail());
}
