//! Evaluates one HTTP, TCP, command or file assertion. An inconclusive result is `Unknown` and never counts
//! as healthy.

use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use castrum_model::manifest::{Assertion, HttpAssertion};
use castrum_model::status::Verdict;
use futures_util::future::join;
use itertools::Itertools;
use rustls::ClientConfig;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::error::chain;
use crate::host::files::open_untrusted;
use crate::host::net::parse_host;
use crate::http::{HttpError, HttpRequestOptions, HttpResponse, request};
use crate::identity::client_from_files;
use crate::sync::{KillOnDrop, process_group};

const MAX_RESPONSE_BYTES: usize = 256 * 1024;
const MAX_OUTPUT_BYTES: usize = 4096;
const MAX_SUMMARY_CHARS: usize = 600;
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The result of evaluating an assertion.
#[derive(Debug)]
pub(crate) struct AssertionResult {
    pub(crate) verdict: Verdict,
    /// A one-line summary of the observed value.
    pub(crate) summary: String,
    pub(crate) is_leader: bool,
}

pub(crate) async fn evaluate(
    tls: Option<&Arc<ClientConfig>>,
    assertion: &Assertion,
    time_limit: Duration,
) -> AssertionResult {
    let mut is_leader = false;
    let (verdict, observed) = match assertion {
        Assertion::Http(http) => match send_request(tls, http, time_limit).await {
            Ok(response) => {
                is_leader = reports_leadership(http, &response);
                evaluate_response(http, &response)
            }
            Err(error @ (HttpError::Connect { .. } | HttpError::Tls { .. })) => {
                (Verdict::Critical, chain(&error))
            }
            Err(error) => (Verdict::Unknown, chain(&error)),
        },
        Assertion::Tcp(to) => check_tcp(to, time_limit).await,
        Assertion::Exec(command) => check_exec(command, time_limit).await,
        Assertion::StatusFile(path) => check_status_file(path),
    };
    let line = observed.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or_default().trim();
    AssertionResult { verdict, summary: line.chars().take(MAX_SUMMARY_CHARS).collect(), is_leader }
}

async fn send_request(
    tls: Option<&Arc<ClientConfig>>,
    http: &HttpAssertion,
    timeout: Duration,
) -> Result<HttpResponse, HttpError> {
    let options = HttpRequestOptions { body: http.body.as_ref(), timeout, max_bytes: MAX_RESPONSE_BYTES };
    // Read the files for every request, because they are replaced when a certificate is renewed.
    let own = http.tls.as_deref().map(client_from_files).transpose();
    let own = own.map_err(|source| HttpError::TlsFiles { to: http.url.clone(), source: Box::new(source) })?;
    request(own.as_ref().or(tls), &http.url, options).await
}

/// Whether the response names the queried node as the leader of the component's cluster.
fn reports_leadership(http: &HttpAssertion, response: &HttpResponse) -> bool {
    let (Some(pointer), Some(leads)) = (&http.pointer, &http.leads) else { return false };
    let Ok(body) = serde_json::from_slice::<Value>(&response.body) else { return false };
    let value_at = |pointer: &str| body.pointer(pointer).filter(|value| !value.is_null());
    value_at(pointer).is_some_and(|leader| value_at(leads) == Some(leader))
}

fn evaluate_response(http: &HttpAssertion, response: &HttpResponse) -> (Verdict, String) {
    let expected =
        http.status.map_or((200..300).contains(&response.status), |status| status == response.status);
    if !expected {
        return (Verdict::Critical, describe_status(response.status, &response.body));
    }
    let Some(pointer) = &http.pointer else { return (Verdict::Ok, format!("status {}", response.status)) };
    let Ok(body) = serde_json::from_slice::<Value>(&response.body) else {
        return (Verdict::Unknown, "the response is not JSON".to_owned());
    };
    let observed = body.pointer(pointer);
    if http.absent {
        return evaluate_absent(pointer, observed);
    }
    match &http.each {
        Some(each) => evaluate_each(pointer, observed, each, http),
        None => evaluate_value(pointer, observed, http.equals.as_ref()),
    }
}

/// Describes an unexpected status in one line, with the `message` of a JSON body, or else the start of the body.
fn describe_status(status: u16, body: &[u8]) -> String {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    let body = json["message"].as_str().map_or(body, str::as_bytes);
    let start =
        String::from_utf8_lossy(&body[..body.len().min(MAX_SUMMARY_CHARS)]).replace(char::is_control, " ");
    let words = start.split_whitespace().join(" ");
    if words.is_empty() { format!("status {status}") } else { format!("status {status}: {words}") }
}

fn evaluate_absent(pointer: &str, observed: Option<&Value>) -> (Verdict, String) {
    let empty = |value: &Value| match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.is_empty(),
        Value::String(text) => text.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    };
    match observed.filter(|observed| !empty(observed)) {
        None => (Verdict::Ok, format!("nothing at `{pointer}`")),
        Some(observed) => (Verdict::Critical, format!("`{pointer}` is {observed}, expected nothing")),
    }
}

fn evaluate_each(
    pointer: &str,
    observed: Option<&Value>,
    each: &str,
    http: &HttpAssertion,
) -> (Verdict, String) {
    let counts = |item: &Value| {
        http.filter.as_ref().is_none_or(|filter| item.pointer(&filter.at) == Some(&filter.equals))
    };
    let all = observed.and_then(Value::as_array).into_iter().flatten();
    let items: Vec<_> = all.enumerate().filter(|(_, item)| counts(item)).collect();
    if items.is_empty() {
        let filter =
            http.filter.as_ref().map(|filter| format!(" whose `{}` is {}", filter.at, filter.equals));
        let filter = filter.unwrap_or_default();
        return (Verdict::Critical, format!("`{pointer}` is not a list with an element{filter}"));
    }
    let values = items.iter().map(|(at, item)| (format!("{pointer}/{at}{each}"), item.pointer(each)));
    let mut results =
        values.map(|(location, observed)| evaluate_value(&location, observed, http.equals.as_ref()));
    let failure = results.find(|(verdict, _)| *verdict != Verdict::Ok);
    failure.unwrap_or_else(|| (Verdict::Ok, format!("all {} of `{pointer}` are as expected", items.len())))
}

fn evaluate_value(pointer: &str, observed: Option<&Value>, expected: Option<&Value>) -> (Verdict, String) {
    match (observed, expected) {
        (None | Some(Value::Null), None) => (Verdict::Critical, format!("nothing at `{pointer}`")),
        (None, Some(expected)) => (Verdict::Critical, format!("nothing at `{pointer}`, expected {expected}")),
        (Some(observed), Some(expected)) if observed != expected => {
            (Verdict::Critical, format!("`{pointer}` is {observed}, expected {expected}"))
        }
        (Some(_), None) => (Verdict::Ok, format!("`{pointer}` is present")),
        (Some(observed), Some(_)) => (Verdict::Ok, format!("`{pointer}` is {observed}")),
    }
}

async fn check_tcp(to: &str, time_limit: Duration) -> (Verdict, String) {
    let Some(address) = address(to) else {
        return (Verdict::Unknown, format!("`{to}` is not an address with a port"));
    };
    match timeout(time_limit, TcpStream::connect(address)).await {
        Ok(Ok(_)) => (Verdict::Ok, format!("{to} accepts connections")),
        Ok(Err(error)) => (Verdict::Critical, format!("{to}: {error}")),
        Err(_) => (Verdict::Unknown, format!("{to}: no response within {} ms", time_limit.as_millis())),
    }
}

fn address(to: &str) -> Option<SocketAddr> {
    let (host, port) = to.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    Some(SocketAddr::new(parse_host(host)?, port.parse().ok()?))
}

fn check_status_file(path: &str) -> (Verdict, String) {
    let read = || {
        let file = open_untrusted(Path::new(path))?;
        let mut content = Vec::new();
        file.take(MAX_OUTPUT_BYTES as u64).read_to_end(&mut content)?;
        io::Result::Ok(String::from_utf8_lossy_owned(content))
    };
    match read() {
        Ok(text) if text.trim() == "ok" => (Verdict::Ok, text),
        Ok(text) if !text.trim().is_empty() => (Verdict::Critical, text),
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            (Verdict::Unknown, format!("failed to read `{path}`: {error}"))
        }
        _ => (Verdict::Critical, "the component has not reported its status yet".to_owned()),
    }
}

async fn check_exec(command: &[String], time_limit: Duration) -> (Verdict, String) {
    let Some((program, arguments)) = command.split_first() else {
        return (Verdict::Unknown, "the command is empty".to_owned());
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
        Err(error) => return (Verdict::Unknown, format!("failed to run `{program}`: {error}")),
    };
    let _group = KillOnDrop(process_group(&child));

    match timeout(time_limit, wait_for_exit(&mut child)).await {
        Ok(Ok((status, output))) => {
            let observed = if output.trim().is_empty() { status.to_string() } else { output };
            (verdict_of(status), observed)
        }
        Ok(Err(error)) => (Verdict::Unknown, format!("`{program}`: {error}")),
        Err(_) => {
            (Verdict::Unknown, format!("`{program}` did not finish within {} ms", time_limit.as_millis()))
        }
    }
}

/// Waits for the command, and returns its status and the tail of its stdout (of stderr, if it failed without
/// any). Background processes that keep the pipes open are not awaited.
async fn wait_for_exit(child: &mut Child) -> io::Result<(ExitStatus, String)> {
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let mut output = Vec::new();
    let mut errors = Vec::new();
    let status = {
        let mut read = std::pin::pin!(join(read_tail(stdout, &mut output), read_tail(stderr, &mut errors)));
        tokio::select! {
            status = child.wait() => {
                let _ = timeout(Duration::from_millis(20), &mut read).await;
                status?
            }
            _ = &mut read => child.wait().await?,
        }
    };
    // Fall back to stderr, which has the cause if a script fails before it prints its result.
    let output = if output.trim_ascii().is_empty() && !status.success() { errors } else { output };
    Ok((status, String::from_utf8_lossy_owned(output)))
}

/// Reads `pipe` to its end, and keeps the last [`MAX_OUTPUT_BYTES`] bytes in `tail`.
async fn read_tail(pipe: Option<impl AsyncRead + Unpin>, tail: &mut Vec<u8>) {
    let Some(mut pipe) = pipe else { return };
    let mut piece = vec![0; MAX_OUTPUT_BYTES];
    // A read error ends the output; the exit status still decides the verdict.
    while let Ok(read @ 1..) = pipe.read(&mut piece).await {
        tail.extend_from_slice(&piece[..read]);
        tail.drain(..tail.len().saturating_sub(MAX_OUTPUT_BYTES));
    }
}

/// Maps exit codes as Nagios does: 0 is OK, 1 a warning, 2 critical, and anything else unknown.
fn verdict_of(status: ExitStatus) -> Verdict {
    match status.code() {
        Some(0) => Verdict::Ok,
        Some(1) => Verdict::Warning,
        Some(2) => Verdict::Critical,
        _ => Verdict::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::time::Instant;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    async fn check(assertion: &Assertion, time_limit: Duration) -> (Verdict, String) {
        let result = evaluate(None, assertion, time_limit).await;
        (result.verdict, result.summary)
    }

    const TIMEOUT: Duration = Duration::from_secs(2);

    fn http(url: String) -> HttpAssertion {
        HttpAssertion {
            url,
            status: None,
            pointer: None,
            equals: None,
            each: None,
            tls: None,
            filter: None,
            absent: false,
            leads: None,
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
        check(&assertion, TIMEOUT).await
    }

    #[tokio::test]
    async fn status_file_passes_only_if_it_is_no_link_and_contains_ok() {
        let dir = tempfile::tempdir().unwrap();
        let read = |name| verdict(Assertion::StatusFile(dir.path().join(name).display().to_string()));
        assert_eq!(read("status").await.0, Verdict::Critical);

        std::fs::write(dir.path().join("status"), "no route").unwrap();
        assert_eq!(read("status").await, (Verdict::Critical, "no route".to_owned()));
        std::fs::write(dir.path().join("status"), "ok\n").unwrap();
        assert_eq!(read("status").await.0, Verdict::Ok);

        std::os::unix::fs::symlink("status", dir.path().join("link")).unwrap();
        assert_eq!(read("link").await.0, Verdict::Unknown);
    }

    #[test]
    fn node_is_leader_if_the_leader_id_is_its_own() {
        let is_leader = |body: Value, own: Option<&str>| {
            let pointer = Some("/leader".to_owned());
            let own = own.map(str::to_owned);
            let response = HttpResponse { status: 200, body: body.to_string().into_bytes().into() };
            reports_leadership(&HttpAssertion { pointer, leads: own, ..http(String::new()) }, &response)
        };
        let own = Some("/header/member_id");
        assert!(is_leader(json!({"header": {"member_id": "7"}, "leader": "7"}), own));
        assert!(!is_leader(json!({"header": {"member_id": "7"}, "leader": "8"}), own));
        assert!(!is_leader(json!({"header": {"member_id": "7"}, "leader": "7"}), None));
        assert!(!is_leader(json!({"leader": null}), own) && !is_leader(json!([]), own));
    }

    #[tokio::test]
    async fn http_status_and_body_are_evaluated() {
        let url = format!("http://{}/health", serve(HEALTHY).await);
        let run = |status, pointer: Option<&str>, equals| {
            let pointer = pointer.map(str::to_owned);
            let url = url.clone();
            verdict(Assertion::Http(HttpAssertion { status, pointer, equals, ..http(url) }))
        };
        assert_eq!(run(None, None, None).await, (Verdict::Ok, "status 200".to_owned()));
        assert_eq!(run(Some(204), None, None).await.0, Verdict::Critical);
        assert_eq!(run(None, Some("/health"), Some(json!("true"))).await.0, Verdict::Ok);
        assert_eq!(run(None, Some("/health"), Some(json!(true))).await.0, Verdict::Critical);
        assert_eq!(run(None, Some("/health"), None).await.0, Verdict::Ok);
        assert_eq!(run(None, Some("/other"), None).await.0, Verdict::Critical);
    }

    #[test]
    fn where_option_checks_only_matching_elements() {
        let assertion = json!({
            "url": "", "pointer": "", "where": {"at": "/type", "equals": "Ready"}, "each": "/status", "equals": "True",
        });
        let assertion: HttpAssertion = serde_json::from_value(assertion).unwrap();
        let run = |body: Value| {
            evaluate_response(&assertion, &HttpResponse { status: 200, body: body.to_string().into() })
        };
        let pressure = json!({"type": "DiskPressure", "status": "False"});
        assert_eq!(run(json!([pressure, {"type": "Ready", "status": "True"}])).0, Verdict::Ok);
        assert_eq!(run(json!([pressure, {"type": "Ready", "status": "Unknown"}])).0, Verdict::Critical);
        assert_eq!(run(json!([pressure])).1, "`` is not a list with an element whose `/type` is \"Ready\"");
    }

    #[tokio::test]
    async fn unexpected_status_is_reported_with_the_start_of_the_body() {
        let address = serve("HTTP/1.1 500 Error\r\ncontent-length: 15\r\n\r\netcd failed\nno\n").await;
        let observed = verdict(Assertion::Http(http(format!("http://{address}/")))).await;
        assert_eq!(observed, (Verdict::Critical, "status 500: etcd failed no".to_owned()));
    }

    #[tokio::test]
    async fn tls_option_verifies_the_server_against_the_given_ca() {
        let [server, other] =
            [(); 2].map(|()| rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap());
        let key = rustls_pki_types::PrivateKeyDer::Pkcs8(server.signing_key.serialize_der().into());
        let provider = castrum_common::tls::provider();
        let config =
            rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config =
            config.unwrap().with_no_client_auth().with_single_cert(vec![server.cert.der().clone()], key);
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://localhost:{}/", listener.local_addr().unwrap().port());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(mut stream) = acceptor.accept(stream).await else { continue };
                let _ = stream.read(&mut [0; 1024]).await;
                let _ = stream.write_all(HEALTHY.as_bytes()).await;
                let _ = stream.shutdown().await;
            }
        });
        let dir = tempfile::tempdir().unwrap();
        let ca = dir.path().join("ca.crt");
        let assertion =
            Assertion::Http(serde_json::from_value(json!({"url": url, "tls": {"ca": ca}})).unwrap());
        assert_eq!(verdict(assertion.clone()).await.0, Verdict::Unknown, "the file is missing");
        for (trusted, expected) in [(other, Verdict::Critical), (server, Verdict::Ok)] {
            std::fs::write(&ca, trusted.cert.pem()).unwrap();
            assert_eq!(verdict(assertion.clone()).await.0, expected);
        }
    }

    #[test]
    fn each_option_checks_every_list_element() {
        let run =
            |body: Value, pointer: &str, (each, equals, absent): (Option<&str>, Option<Value>, bool)| {
                let response = HttpResponse { status: 200, body: body.to_string().into() };
                let pointer = Some(pointer.to_owned());
                let each = each.map(str::to_owned);
                evaluate_response(
                    &HttpAssertion { pointer, each, equals, absent, ..http(String::new()) },
                    &response,
                )
            };
        let members = |names: &[&str]| {
            let member =
                |name: &&str| if name.is_empty() { json!({"id": 1}) } else { json!({"id": 1, "name": name}) };
            json!({"members": names.iter().map(member).collect::<Vec<_>>()})
        };
        let started = |names: &[&str]| run(members(names), "/members", (Some("/name"), None, false));
        assert_eq!(started(&["a", "b"]), (Verdict::Ok, "all 2 of `/members` are as expected".to_owned()));
        assert_eq!(started(&["a", ""]), (Verdict::Critical, "nothing at `/members/1/name`".to_owned()));
        assert_eq!(started(&[]).0, Verdict::Critical, "an empty list fails");
        let reachable = |body: Value| run(body, "", (Some("/r"), Some(json!("reachable")), false));
        assert_eq!(reachable(json!([{"r": "reachable"}])).0, Verdict::Ok);
        assert_eq!(reachable(json!([{"r": "reachable"}, {"r": "unreachable"}])).0, Verdict::Critical);
        assert_eq!(reachable(json!({"r": "reachable"})).0, Verdict::Critical);
    }

    #[test]
    fn absent_option_requires_a_missing_or_empty_value() {
        let quiet = |body: Value| {
            let response = HttpResponse { status: 200, body: body.to_string().into() };
            let pointer = Some("/alarms".to_owned());
            evaluate_response(&HttpAssertion { pointer, absent: true, ..http(String::new()) }, &response).0
        };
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
        let server = tokio::spawn(async move {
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
        assert!(server.await.unwrap().starts_with("POST /v3 "));
    }

    #[tokio::test]
    async fn unparsable_response_is_unknown() {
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
    async fn closed_port_is_critical_and_unresponsive_port_is_unknown() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(verdict(Assertion::Tcp(address.to_string())).await.0, Verdict::Ok);
        assert_eq!(verdict(Assertion::Http(http(format!("http://{address}/")))).await.0, Verdict::Unknown);

        // A dropped listener would stay open in a child that another test is just starting.
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = closed.local_addr().unwrap();
        assert_eq!(verdict(Assertion::Tcp(address.to_string())).await.0, Verdict::Critical);
        assert_eq!(verdict(Assertion::Http(http(format!("http://{address}/")))).await.0, Verdict::Critical);
        assert_eq!(verdict(Assertion::Tcp("etcd:2379".to_owned())).await.0, Verdict::Unknown);
    }

    async fn exec(script: &str) -> (Verdict, String) {
        verdict(Assertion::Exec(vec!["sh".to_owned(), "-c".to_owned(), script.to_owned()])).await
    }

    #[tokio::test]
    async fn command_result_is_its_exit_status_and_last_line() {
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
    async fn timed_out_command_is_killed_with_its_children() {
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
            let observed = check(&command, Duration::from_mins(1)).await;
            assert_eq!(observed, (Verdict::Critical, expected.to_owned()));
        }
    }
}
