//! Asserts one thing about the node. What cannot be told is `Unknown`, and never taken for good.

use std::net::SocketAddr;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use castrum_model::call::Target;
use castrum_model::manifest::{Assertion, HttpAssertion};
use castrum_model::status::Verdict;
use rustix::process::{Pid, Signal, kill_process_group};
use rustls::ClientConfig;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::error::chain;
use crate::host::net::parse_host;
use crate::http::{Answer, Ask, HttpError, request};

/// The most of an answer or of a command's output that is looked at.
const MOST: usize = 256 * 1024;
const MOST_OUTPUT: usize = 4096;
/// The most that is told of what was seen.
const MOST_SEEN: usize = 200;
/// What a command finds.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// What an assertion came to.
pub(crate) struct Seen {
    /// Whether it holds.
    pub(crate) verdict: Verdict,
    /// What was seen, in a line.
    pub(crate) text: String,
    /// Whether the node leads by what was seen.
    pub(crate) leads: bool,
}

/// Tells whether `assertion` holds, and what was seen.
pub(crate) async fn check(
    tls: Option<&Arc<ClientConfig>>,
    assertion: &Assertion,
    patience: Duration,
) -> (Verdict, String) {
    let Seen { verdict, text, .. } = look(tls, assertion, patience).await;
    (verdict, text)
}

/// The same with whether the node leads.
pub(crate) async fn look(tls: Option<&Arc<ClientConfig>>, assertion: &Assertion, patience: Duration) -> Seen {
    let ((verdict, seen), leads) = match assertion {
        Assertion::Http(http) => check_http(tls, http, patience).await,
        Assertion::Tcp(to) => (check_tcp(to, patience).await, false),
        Assertion::Exec(command) => (check_exec(command, patience).await, false),
    };
    let line = seen.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or_default().trim();
    Seen { verdict, text: line.chars().take(MOST_SEEN).collect(), leads }
}

/// Whether it is answered that `assertion` does not hold; else what was seen. Whoever does not answer tells nothing.
pub(crate) async fn denied(
    tls: Option<&Arc<ClientConfig>>,
    assertion: &Assertion,
    patience: Duration,
) -> Result<(), String> {
    let (verdict, seen) = match assertion {
        Assertion::Http(http) => match ask(tls, http, patience).await {
            Ok(answer) if answer.status >= 500 => (Verdict::Unknown, format!("status {}", answer.status)),
            Ok(answer) => judge(http, &answer),
            Err(error) => (Verdict::Unknown, chain(&error)),
        },
        Assertion::Tcp(_) | Assertion::Exec(_) => check(tls, assertion, patience).await,
    };
    if verdict == Verdict::Critical { Ok(()) } else { Err(seen) }
}

async fn ask(
    tls: Option<&Arc<ClientConfig>>,
    http: &HttpAssertion,
    patience: Duration,
) -> Result<Answer, HttpError> {
    let target = Target { socket: http.socket.clone(), url: http.url.clone() };
    let method = if http.body.is_some() { "POST" } else { "GET" };
    let ask = Ask { method, body: http.body.as_ref(), timeout: patience, cap: MOST };
    request(tls, &target, ask).await
}

async fn check_http(
    tls: Option<&Arc<ClientConfig>>,
    http: &HttpAssertion,
    patience: Duration,
) -> ((Verdict, String), bool) {
    match ask(tls, http, patience).await {
        Ok(answer) => (judge(http, &answer), leads(http, &answer)),
        Err(error @ (HttpError::Connect { .. } | HttpError::Tls { .. })) => {
            ((Verdict::Critical, chain(&error)), false)
        }
        Err(error) => ((Verdict::Unknown, chain(&error)), false),
    }
}

/// Whether whoever answered is the one that it names as leader.
fn leads(http: &HttpAssertion, answer: &Answer) -> bool {
    let (Some(pointer), Some(leads)) = (&http.pointer, &http.leads) else { return false };
    let Ok(body) = serde_json::from_slice::<Value>(&answer.body) else { return false };
    if let Some(own) = &http.own {
        let is_own = |item: &&Value| item.pointer(&own.at).and_then(Value::as_str) == Some(&own.equals);
        let items = body.pointer(pointer).and_then(Value::as_array);
        // After its machine was replaced there may be another one of the node.
        let mut own = items.into_iter().flatten().filter(is_own);
        return own.any(|item| item.pointer(leads) == Some(&Value::Bool(true)));
    }
    let told = |pointer: &str| body.pointer(pointer).filter(|value| !value.is_null());
    told(pointer).is_some_and(|leader| told(leads) == Some(leader))
}

fn judge(http: &HttpAssertion, answer: &Answer) -> (Verdict, String) {
    let expected = http.status.map_or((200..300).contains(&answer.status), |status| status == answer.status);
    if !expected {
        return (Verdict::Critical, format!("status {}", answer.status));
    }
    let Some(pointer) = &http.pointer else { return (Verdict::Ok, format!("status {}", answer.status)) };
    let Ok(body) = serde_json::from_slice::<Value>(&answer.body) else {
        return (Verdict::Unknown, "the answer is not JSON".to_owned());
    };
    let seen = body.pointer(pointer);
    if http.absent {
        return judge_absent(pointer, seen);
    }
    match &http.each {
        Some(each) => judge_each(pointer, seen, each, http),
        None => judge_value(pointer, seen, http.equals.as_ref()),
    }
}

fn judge_absent(pointer: &str, seen: Option<&Value>) -> (Verdict, String) {
    let empty = |value: &Value| match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.is_empty(),
        Value::String(text) => text.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    };
    match seen.filter(|seen| !empty(seen)) {
        None => (Verdict::Ok, format!("nothing at `{pointer}`")),
        Some(seen) => (Verdict::Critical, format!("`{pointer}` is {seen}, expected nothing")),
    }
}

fn judge_each(pointer: &str, seen: Option<&Value>, each: &str, http: &HttpAssertion) -> (Verdict, String) {
    let counts = |item: &Value| {
        http.having.as_ref().is_none_or(|having| item.pointer(having).is_some_and(|it| !it.is_null()))
    };
    let all = seen.and_then(Value::as_array).into_iter().flatten();
    let items: Vec<_> = all.enumerate().filter(|(_, item)| counts(item)).collect();
    if items.is_empty() {
        let having = http.having.as_ref().map(|having| format!(" that has `{having}`")).unwrap_or_default();
        return (Verdict::Critical, format!("no list with anything in it{having} at `{pointer}`"));
    }
    let places = items.iter().map(|(at, item)| (format!("{pointer}/{at}{each}"), item.pointer(each)));
    let judged = places.map(|(place, seen)| judge_value(&place, seen, http.equals.as_ref()));
    let bad = judged.into_iter().find(|(verdict, _)| *verdict != Verdict::Ok);
    bad.unwrap_or_else(|| (Verdict::Ok, format!("all {} of `{pointer}` are as expected", items.len())))
}

fn judge_value(pointer: &str, seen: Option<&Value>, expected: Option<&Value>) -> (Verdict, String) {
    match (seen, expected) {
        (None | Some(Value::Null), None) => (Verdict::Critical, format!("nothing at `{pointer}`")),
        (None, Some(expected)) => (Verdict::Critical, format!("nothing at `{pointer}`, expected {expected}")),
        (Some(seen), Some(expected)) if seen != expected => {
            (Verdict::Critical, format!("`{pointer}` is {seen}, expected {expected}"))
        }
        (Some(_), None) => (Verdict::Ok, format!("`{pointer}` is there")),
        (Some(seen), Some(_)) => (Verdict::Ok, format!("`{pointer}` is {seen}")),
    }
}

async fn check_tcp(to: &str, patience: Duration) -> (Verdict, String) {
    let Some(address) = address(to) else {
        return (Verdict::Unknown, format!("`{to}` is not an address with a port"));
    };
    match timeout(patience, TcpStream::connect(address)).await {
        Ok(Ok(_)) => (Verdict::Ok, format!("{to} accepts")),
        Ok(Err(error)) => (Verdict::Critical, format!("{to}: {error}")),
        Err(_) => (Verdict::Unknown, format!("{to}: no answer within {} ms", patience.as_millis())),
    }
}

fn address(to: &str) -> Option<SocketAddr> {
    let (host, port) = to.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    Some(SocketAddr::new(parse_host(host)?, port.parse().ok()?))
}

async fn check_exec(command: &[String], patience: Duration) -> (Verdict, String) {
    let Some((program, arguments)) = command.split_first() else {
        return (Verdict::Unknown, "no command is given".to_owned());
    };
    let spawned = Command::new(program)
        .args(arguments)
        .env_clear()
        .env("PATH", PATH)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn();
    let mut child = match spawned {
        Ok(child) => child,
        Err(error) => return (Verdict::Unknown, format!("cannot run `{program}`: {error}")),
    };
    let _group = Group::of(&child);
    match timeout(patience, ended(&mut child)).await {
        Ok(Ok((status, output))) => {
            let seen = if output.trim().is_empty() { status.to_string() } else { output };
            (verdict_of(status), seen)
        }
        Ok(Err(error)) => (Verdict::Unknown, format!("`{program}`: {error}")),
        Err(_) => (Verdict::Unknown, format!("`{program}` did not end within {} ms", patience.as_millis())),
    }
}

/// The end of the command itself: what it left running in the background may hold its output open, and is not waited for.
async fn ended(child: &mut Child) -> std::io::Result<(ExitStatus, String)> {
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let (mut output, mut errors) = (Vec::new(), Vec::new());
    let status = {
        let read = async {
            tokio::join!(read_tail(stdout, &mut output), read_tail(stderr, &mut errors));
        };
        let mut read = std::pin::pin!(read);
        tokio::select! {
            status = child.wait() => {
                let _: Result<(), _> = timeout(Duration::from_millis(20), &mut read).await;
                status?
            }
            () = &mut read => child.wait().await?,
        }
    };
    // A script that breaks before it prints its result has the cause on stderr.
    let output = if output.trim_ascii().is_empty() && !status.success() { errors } else { output };
    Ok((status, String::from_utf8_lossy(&output).into_owned()))
}

/// Reads `pipe` to its end, and keeps the last [`MOST_OUTPUT`] bytes in `tail`.
async fn read_tail(pipe: Option<impl AsyncRead + Unpin>, tail: &mut Vec<u8>) {
    let Some(mut pipe) = pipe else { return };
    let mut piece = vec![0; MOST_OUTPUT];
    // Output that cannot be read is output that was not there; the status decides. Its end says most.
    while let Ok(read @ 1..) = pipe.read(&mut piece).await {
        tail.extend_from_slice(&piece[..read]);
        tail.drain(..tail.len().saturating_sub(MOST_OUTPUT));
    }
}

fn verdict_of(status: ExitStatus) -> Verdict {
    match status.code() {
        Some(0) => Verdict::Ok,
        Some(1) => Verdict::Warning,
        Some(2) => Verdict::Critical,
        _ => Verdict::Unknown,
    }
}

/// The process group of a command. It ends with the check, also when the check is given up.
struct Group(Option<Pid>);

impl Group {
    fn of(child: &Child) -> Self {
        Self(child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // There may be nothing left of it, which is what is wanted.
            let _: rustix::io::Result<()> = kill_process_group(group, Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use castrum_model::manifest::OwnElement;
    use serde_json::json;
    use std::time::Instant;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::{TcpListener, UnixListener};

    const PATIENCE: Duration = Duration::from_secs(2);

    fn http(url: String) -> HttpAssertion {
        HttpAssertion {
            socket: None,
            url,
            status: None,
            pointer: None,
            equals: None,
            each: None,
            having: None,
            absent: false,
            leads: None,
            own: None,
            body: None,
        }
    }

    /// Answers every connection with `text`.
    async fn serve(text: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 1024];
                let _ = stream.read(&mut request).await;
                let _ = stream.write_all(text.as_bytes()).await;
            }
        });
        address
    }

    const HEALTHY: &str = "HTTP/1.1 200 OK\r\ncontent-length: 17\r\n\r\n{\"health\":\"true\"}";

    async fn verdict(assertion: Assertion) -> (Verdict, String) {
        check(None, &assertion, PATIENCE).await
    }

    #[test]
    fn who_is_named_as_leader_by_itself_leads() {
        let told = |body: Value, own: Option<&str>| {
            let (pointer, own) = (Some("/leader".to_owned()), own.map(str::to_owned));
            let answer = Answer { status: 200, body: body.to_string().into_bytes().into() };
            leads(&HttpAssertion { pointer, leads: own, ..http(String::new()) }, &answer)
        };
        let own = Some("/header/member_id");
        assert!(told(json!({"header": {"member_id": "7"}, "leader": "7"}), own));
        assert!(!told(json!({"header": {"member_id": "7"}, "leader": "8"}), own));
        assert!(!told(json!({"header": {"member_id": "7"}, "leader": "7"}), None));
        assert!(!told(json!({"leader": null}), own) && !told(json!([]), own));
    }

    #[test]
    fn who_leads_those_of_a_list_is_told_by_the_nodes_own_element() {
        let node = |name: &str, leads: bool| json!({"labels": {"a.node": name}, "manager": {"leads": leads}});
        let told = |body: Value| {
            let own = OwnElement { at: "/labels/a.node".to_owned(), equals: "masters-1".to_owned() };
            let (leads, each) = (Some("/manager/leads".to_owned()), Some("/manager".to_owned()));
            let answer = Answer { status: 200, body: body.to_string().into() };
            let pointer = Some(String::new());
            super::leads(
                &HttpAssertion { pointer, each, leads, own: Some(own.into()), ..http(String::new()) },
                &answer,
            )
        };
        assert!(told(json!([node("masters-2", false), node("masters-1", true)])));
        assert!(!told(json!([node("masters-2", true), node("masters-1", false)])));
        assert!(!told(json!([node("masters-2", true)])) && !told(json!([])) && !told(json!({"a": 1})));
        let former = json!([node("masters-1", false), node("masters-1", true)]);
        assert!(told(former), "a machine that was replaced may be listed still");
    }

    #[tokio::test]
    async fn http_answers_are_judged() {
        let url = format!("http://{}/health", serve(HEALTHY).await);
        let ask = |status, pointer: Option<&str>, equals| {
            let (pointer, url) = (pointer.map(str::to_owned), url.clone());
            verdict(Assertion::Http(HttpAssertion { status, pointer, equals, ..http(url) }))
        };
        assert_eq!(ask(None, None, None).await, (Verdict::Ok, "status 200".to_owned()));
        assert_eq!(ask(Some(204), None, None).await.0, Verdict::Critical);
        assert_eq!(ask(None, Some("/health"), Some(json!("true"))).await.0, Verdict::Ok);
        assert_eq!(ask(None, Some("/health"), Some(json!(true))).await.0, Verdict::Critical);
        assert_eq!(ask(None, Some("/health"), None).await.0, Verdict::Ok);
        assert_eq!(ask(None, Some("/other"), None).await.0, Verdict::Critical);
    }

    #[test]
    fn of_a_list_only_those_count_that_have_what_is_asked_for() {
        let told = json!({"url": "", "pointer": "", "having": "/vote", "each": "/vote/up", "equals": true});
        let told: HttpAssertion = serde_json::from_value(told).unwrap();
        let ask = |body: Value| judge(&told, &Answer { status: 200, body: body.to_string().into() });
        assert_eq!(ask(json!([{}, {"vote": null}, {"vote": {"up": true}}])).0, Verdict::Ok);
        assert_eq!(ask(json!([{}, {"vote": {"up": false}}])).1, "`/1/vote/up` is false, expected true");
        assert_eq!(ask(json!([{"vote": {}}, {"vote": {"up": true}}])).0, Verdict::Critical);
        assert_eq!(ask(json!([{}])).0, Verdict::Critical, "nobody counts");
    }

    #[test]
    fn lists_are_judged_element_by_element_and_nothing_can_be_expected() {
        let ask =
            |body: Value, pointer: &str, (each, equals, absent): (Option<&str>, Option<Value>, bool)| {
                let answer = Answer { status: 200, body: body.to_string().into() };
                let (pointer, each) = (Some(pointer.to_owned()), each.map(str::to_owned));
                judge(&HttpAssertion { pointer, each, equals, absent, ..http(String::new()) }, &answer)
            };
        let members = |names: &[&str]| {
            let member =
                |name: &&str| if name.is_empty() { json!({"id": 1}) } else { json!({"id": 1, "name": name}) };
            json!({"members": names.iter().map(member).collect::<Vec<_>>()})
        };
        let started = |names: &[&str]| ask(members(names), "/members", (Some("/name"), None, false));
        assert_eq!(started(&["a", "b"]), (Verdict::Ok, "all 2 of `/members` are as expected".to_owned()));
        assert_eq!(started(&["a", ""]), (Verdict::Critical, "nothing at `/members/1/name`".to_owned()));
        assert_eq!(started(&[]).0, Verdict::Critical, "an empty list says nothing of anybody");
        let reachable = |body: Value| ask(body, "", (Some("/r"), Some(json!("reachable")), false));
        assert_eq!(reachable(json!([{"r": "reachable"}])).0, Verdict::Ok);
        assert_eq!(reachable(json!([{"r": "reachable"}, {"r": "unreachable"}])).0, Verdict::Critical);
        assert_eq!(reachable(json!({"r": "reachable"})).0, Verdict::Critical);
        let quiet = |body: Value| ask(body, "/alarms", (None, None, true)).0;
        assert_eq!(
            [quiet(json!({})), quiet(json!({"alarms": []})), quiet(json!({"alarms": null}))],
            [Verdict::Ok; 3]
        );
        assert_eq!(quiet(json!({"alarms": [{"alarm": "NOSPACE"}]})), Verdict::Critical);
    }

    #[tokio::test]
    async fn a_body_is_posted_as_json() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/v3", listener.local_addr().unwrap());
        let asked = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 4096];
            let mut length = 0;
            while !String::from_utf8_lossy(&request[..length]).contains("GET\"}") {
                length += stream.read(&mut request[length..]).await.unwrap();
            }
            let _ = stream.write_all(HEALTHY.as_bytes()).await;
            String::from_utf8_lossy(&request[..length]).into_owned()
        });
        let body = Some(json!({"action": "GET"}));
        assert_eq!(verdict(Assertion::Http(HttpAssertion { body, ..http(url) })).await.0, Verdict::Ok);
        assert!(asked.await.unwrap().starts_with("POST /v3 "));
    }

    #[tokio::test]
    async fn what_is_not_understood_is_unknown() {
        let text = "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello";
        let url = format!("http://{}/", serve(text).await);
        let pointer = Some("/a".to_owned());
        assert_eq!(
            verdict(Assertion::Http(HttpAssertion { pointer, ..http(url) })).await.0,
            Verdict::Unknown
        );
        let url = format!("http://{}/", serve("SSH-2.0-OpenSSH\r\n").await);
        assert_eq!(verdict(Assertion::Http(http(url))).await.0, Verdict::Unknown);
    }

    #[tokio::test]
    async fn a_unix_socket_can_be_asked() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 1024];
            let _ = stream.read(&mut request).await;
            let _ = stream.write_all(HEALTHY.as_bytes()).await;
        });
        let socket = Some(socket.to_string_lossy().into_owned());
        let assertion = HttpAssertion { socket, ..http("http://docker/_ping".to_owned()) };
        assert_eq!(verdict(Assertion::Http(assertion)).await, (Verdict::Ok, "status 200".to_owned()));
    }

    #[tokio::test]
    async fn a_closed_port_is_critical_and_a_silent_one_unknown() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(verdict(Assertion::Tcp(address.to_string())).await.0, Verdict::Ok);
        assert_eq!(verdict(Assertion::Http(http(format!("http://{address}/")))).await.0, Verdict::Unknown);
        drop(listener);
        assert_eq!(verdict(Assertion::Tcp(address.to_string())).await.0, Verdict::Critical);
        assert_eq!(verdict(Assertion::Http(http(format!("http://{address}/")))).await.0, Verdict::Critical);
        assert_eq!(verdict(Assertion::Tcp("etcd:2379".to_owned())).await.0, Verdict::Unknown);
    }

    async fn exec(script: &str) -> (Verdict, String) {
        verdict(Assertion::Exec(vec!["sh".to_owned(), "-c".to_owned(), script.to_owned()])).await
    }

    #[tokio::test]
    async fn commands_tell_by_their_status_and_last_line() {
        assert_eq!(exec("echo a; echo b").await, (Verdict::Ok, "b".to_owned()));
        assert_eq!(exec("exit 1").await.0, Verdict::Warning);
        assert_eq!(exec("exit 2").await.0, Verdict::Critical);
        assert_eq!(exec("exit 3").await.0, Verdict::Unknown);
        assert_eq!(exec("kill -9 $$").await.0, Verdict::Unknown);
        assert_eq!(exec("yes | head -c 1000000; echo; echo end").await, (Verdict::Ok, "end".to_owned()));
        assert_eq!(verdict(Assertion::Exec(vec!["/no/such".to_owned()])).await.0, Verdict::Unknown);
        assert_eq!(verdict(Assertion::Exec(Vec::new())).await.0, Verdict::Unknown);
    }

    #[tokio::test]
    async fn a_command_that_does_not_end_is_ended_with_all_its_children() {
        let dir = tempfile::tempdir().unwrap();
        let pid = dir.path().join("pid");
        let start = Instant::now();
        let (verdict, _) = exec(&format!("sleep 600 & echo $! > {}; wait", pid.display())).await;
        assert_eq!(verdict, Verdict::Unknown);
        assert!(start.elapsed() < Duration::from_mins(1));
        let pid: i32 = std::fs::read_to_string(&pid).unwrap().trim().parse().unwrap();
        for _ in 0..50 {
            let state = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            if state.is_empty() || state.contains(") Z ") {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("the child of the command still runs");
    }

    #[tokio::test]
    async fn a_command_that_fails_without_output_is_explained_by_its_stderr() {
        for (script, expected) in
            [("echo cause >&2; exit 2", "cause"), ("echo result; echo noise >&2; exit 2", "result")]
        {
            let command = Assertion::Exec(["sh", "-c", script].map(str::to_owned).into());
            let seen = check(None, &command, Duration::from_mins(1)).await;
            assert_eq!(seen, (Verdict::Critical, expected.to_owned()));
        }
    }
}
