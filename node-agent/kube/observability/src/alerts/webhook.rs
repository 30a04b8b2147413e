//! Finds out which service a webhook belongs to, and posts a message in its format.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use http::StatusCode;
use reqwest::redirect::{Action, Attempt, Policy};
use reqwest::{Client, ClientBuilder, RequestBuilder, Response, Url};
use serde_json::{Value, json};

use super::message::{Message, Tone, inert};

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_REDIRECTS: usize = 5;
const MAX_ANSWER_BYTES: usize = 64 << 10;
const MAX_QUOTED_BYTES: usize = 300;
/// A shorter part of a URL is no token, and may be part of an ordinary word.
const MIN_SECRET_BYTES: usize = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
enum Service {
    /// Also Mattermost, and any unknown service.
    Slack,
    Discord,
    Teams,
    Telegram,
    #[strum(to_string = "ntfy")]
    Ntfy,
}

/// Returns the status of a service that has accepted the message. No error contains the path or the query of `url`.
pub(super) async fn send(builder: ClientBuilder, url: &str, message: &Message) -> Result<String> {
    let url = Url::parse(url.trim()).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let url = url.context("the value is not an `https://` or `http://` URL")?;
    let builder = builder.user_agent(concat!("Castrum/", env!("CARGO_PKG_VERSION"))).referer(false);
    let client = builder.redirect(Policy::custom(redirect)).build()?;

    let service = match Service::from_url(&url) {
        Some(service) => service,
        None if is_ntfy(&client, &url).await => Service::Ntfy,
        None => Service::Slack,
    };
    let request = service.request(&client, url.clone(), message);
    let response = request.send().await.map_err(reqwest::Error::without_url)?;

    let status = response.status();
    let answer = read_answer(response).await;
    let verdict = format!("{status} to a message in the format of {service}");
    if is_web_page(&answer) {
        bail!("{verdict}, with a web page instead of the answer of a webhook");
    }
    if !status.is_success() || reports_failure(&answer) {
        bail!("{verdict}: {}", inert(&without_secrets(answer, &url), MAX_QUOTED_BYTES));
    }
    Ok(verdict)
}

/// Any other redirect would drop the message, and the page at its end would look like a success.
fn redirect(attempt: Attempt<'_>) -> Action {
    let keeps_body =
        matches!(attempt.status(), StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT);
    let is_safe = attempt.url().scheme() == "https" && attempt.previous().len() <= MAX_REDIRECTS;
    if keeps_body && is_safe { attempt.follow() } else { attempt.stop() }
}

impl Service {
    /// Goes by the path, which stays the same behind a proxy and on a server of one's own. `None` if the URL may be a topic
    /// of ntfy.
    fn from_url(url: &Url) -> Option<Self> {
        let is_discord_id = |id: &str| id.len() >= 17 && id.bytes().all(|byte| byte.is_ascii_digit());
        let segments: Vec<&str> = url.path().trim_matches('/').split('/').collect();

        match segments.as_slice() {
            [.., "webhooks", id, _] if is_discord_id(id) => Some(Self::Discord),
            [.., "paths", "invoke"] => Some(Self::Teams),
            [.., bot, method] if bot.starts_with("bot") && method.eq_ignore_ascii_case("sendMessage") => {
                Some(Self::Telegram)
            }
            [_] => url.host_str().is_some_and(|host| host.starts_with("ntfy.")).then_some(Self::Ntfy),
            _ => Some(Self::Slack),
        }
    }

    fn request(self, client: &Client, mut url: Url, message: &Message) -> RequestBuilder {
        let body = match self {
            Self::Slack => slack_body(message),
            Self::Teams => teams_body(message),
            Self::Discord => {
                // Otherwise, Discord reports no error for a message that it does not store.
                url.query_pairs_mut().append_pair("wait", "true");
                discord_body(message)
            }
            Self::Telegram => {
                let body = telegram_body(&url, message);
                url.set_query(None);
                body
            }
            // <https://docs.ntfy.sh/publish/>. It takes 4,096 bytes, and prefers the parameters that the URL already has.
            Self::Ntfy => {
                let priority = if message.tone == Tone::Critical { "high" } else { "default" };
                url.query_pairs_mut().append_pair("title", &message.title).append_pair("priority", priority);
                return client.post(url).body(message.plain_text());
            }
        };
        client.post(url).json(&body)
    }
}

/// The fields that Alertmanager's own Slack receiver sends, and which compatible services therefore know.
fn slack_body(message: &Message) -> Value {
    let color = match message.tone {
        Tone::Critical => "danger",
        Tone::Warning => "warning",
        Tone::Good => "good",
    };
    json!({
        "attachments": [{
            "title": message.title,
            "fallback": message.title,
            "text": message.markdown(),
            "color": color,
            "mrkdwn_in": ["text"],
        }],
    })
}

/// <https://discord.com/developers/docs/resources/webhook#execute-webhook>
fn discord_body(message: &Message) -> Value {
    let content = format!("**{}**\n{}", message.title, message.markdown());
    json!({ "content": content, "allowed_mentions": { "parse": [] } })
}

/// An Adaptive Card, for the trigger "When a Teams webhook request is received". Unlike a `TextBlock`, a `TextRun` has no Markdown.
fn teams_body(message: &Message) -> Value {
    let color = match message.tone {
        Tone::Critical => "Attention",
        Tone::Warning => "Warning",
        Tone::Good => "Good",
    };
    let title = json!({ "type": "TextRun", "text": message.title, "weight": "Bolder", "color": color });
    let text = message.plain_text();
    let runs =
        std::iter::once(title).chain(text.lines().map(|line| json!({ "type": "TextRun", "text": line })));
    let blocks: Vec<_> = runs.map(|run| json!({ "type": "RichTextBlock", "inlines": [run] })).collect();

    let card = json!({
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": blocks,
        "msteams": { "width": "Full" },
    });
    let attachment = json!({ "contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": null, "content": card });
    json!({ "type": "message", "attachments": [attachment] })
}

/// <https://core.telegram.org/bots/api#sendmessage>. The query of `url` has the other parameters, such as `chat_id`.
fn telegram_body(url: &Url, message: &Message) -> Value {
    let parameters = url.query_pairs().into_owned().filter(|(name, _)| name != "parse_mode");
    let mut body = Value::Object(parameters.map(|(name, value)| (name, Value::String(value))).collect());

    body["text"] = json!(format!("{}\n{}", message.title, message.plain_text()));
    body["link_preview_options"] = json!({ "is_disabled": true });
    body
}

/// Whether the server has the health endpoint of ntfy, which needs no login: <https://docs.ntfy.sh/config/#health-checks>.
async fn is_ntfy(client: &Client, url: &Url) -> bool {
    let Ok(health) = url.join("/v1/health") else { return false };
    let Ok(response) = client.get(health).timeout(PROBE_TIMEOUT).send().await else { return false };

    let answer = read_answer(response).await;
    serde_json::from_str::<Value>(&answer).is_ok_and(|answer| answer["healthy"].is_boolean())
}

/// The beginning of the body. A failure to read it must not repeat a message that has arrived.
async fn read_answer(mut response: Response) -> String {
    let mut bytes = Vec::new();
    while bytes.len() < MAX_ANSWER_BYTES
        && let Ok(Some(chunk)) = response.chunk().await
    {
        bytes.extend_from_slice(&chunk);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// A chat answers the address of a channel with its web app, and a proxy may answer with a login page.
fn is_web_page(answer: &str) -> bool {
    let answer = answer.trim_start().to_ascii_lowercase();
    answer.starts_with("<!doctype html") || answer.starts_with("<html")
}

/// Slack's API and some compatible services report a failure with the status 200.
fn reports_failure(answer: &str) -> bool {
    serde_json::from_str::<Value>(answer)
        .is_ok_and(|answer| answer["ok"] == false || answer["success"] == false)
}

/// An error page may repeat the URL of the request.
fn without_secrets(answer: String, url: &Url) -> String {
    let raw = [url.path(), url.query().unwrap_or_default(), url.password().unwrap_or_default()];
    let raw = raw.into_iter().flat_map(|part| part.split(['/', ':', '&', '='])).map(str::to_owned);
    let decoded = url.query_pairs().into_owned().map(|(_, value)| value);

    let secrets = decoded.chain(raw).filter(|part| part.len() >= MIN_SECRET_BYTES);
    secrets.fold(answer, |answer, secret| answer.replace(&secret, "…"))
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::{get, post};
    use castrum_kube_runtime::status::describe;
    use castrum_kube_runtime::tls::direct_client;
    use http::Uri;
    use tokio::net::TcpListener;
    use tokio::sync::mpsc;

    use super::*;

    fn message() -> Message {
        Message {
            title: "shop: NodeDown is firing".to_owned(),
            body: "- node=a".to_owned(),
            runbook: Some("Runbook: r".to_owned()),
            tone: Tone::Critical,
        }
    }

    /// Sends [`message`] to `path` on a loopback server.
    async fn send_to(router: Router, path: &str) -> Result<String> {
        castrum_common::tls::install_provider();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}{path}\n", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, router).into_future());

        send(direct_client(), &url, &message()).await
    }

    /// The URL and the body that a server gets, whose `/v1/health` answers with `health`.
    async fn received(path: &str, health: &'static str) -> (String, String) {
        let (sender, mut requests) = mpsc::unbounded_channel();
        let record = move |uri: Uri, body: String| async move {
            sender.send((uri.to_string(), body)).unwrap();
            "ok"
        };
        let router = Router::new().route("/v1/health", get(move || async move { health })).fallback(record);

        send_to(router, path).await.unwrap();
        requests.try_recv().unwrap()
    }

    async fn received_json(path: &str) -> (String, Value) {
        let (uri, body) = received(path, "fine").await;
        (uri, serde_json::from_str(&body).unwrap())
    }

    #[test]
    fn service_is_known_by_its_url() {
        for (url, service) in [
            ("https://hooks.slack.com/services/T1/B2/token", Some(Service::Slack)),
            ("https://chat.example.org/hooks/token", Some(Service::Slack)),
            (
                "https://discord.com/api/v10/webhooks/223704706495545344/token?thread_id=1",
                Some(Service::Discord),
            ),
            ("https://discord.com/api/webhooks/223704706495545344/token/slack", Some(Service::Slack)),
            ("https://example.org/api/webhooks/7/token", Some(Service::Slack)),
            (
                "https://a.logic.azure.com:443/workflows/1/triggers/manual/paths/invoke?sig=a",
                Some(Service::Teams),
            ),
            ("https://api.telegram.org/bot1:token/sendMessage?chat_id=2", Some(Service::Telegram)),
            ("https://ntfy.sh/topic", Some(Service::Ntfy)),
            ("https://push.example.org/topic", None),
        ] {
            assert_eq!(Service::from_url(&url.parse().unwrap()), service, "{url}");
        }
    }

    #[tokio::test]
    async fn unknown_server_gets_slacks_format_unless_it_is_ntfy() {
        let (_, body) = received_json("/topic").await;
        assert_eq!(body["attachments"][0]["title"], "shop: NodeDown is firing");
        assert_eq!(body["attachments"][0]["text"], "```\n- node=a\n```\nRunbook: r");

        let (uri, body) = received("/topic?auth=a", r#"{"healthy":true}"#).await;
        assert_eq!(uri, "/topic?auth=a&title=shop%3A+NodeDown+is+firing&priority=high");
        assert_eq!(body, "- node=a\nRunbook: r");
    }

    #[tokio::test]
    async fn discord_telegram_and_teams_get_their_own_formats() {
        let (uri, body) = received_json("/api/webhooks/223704706495545344/token").await;
        assert!(uri.ends_with("/token?wait=true"), "{uri}");
        assert_eq!(body["content"], "**shop: NodeDown is firing**\n```\n- node=a\n```\nRunbook: r");
        assert_eq!(body["allowed_mentions"], json!({ "parse": [] }));

        let (uri, body) = received_json("/bot1:token/sendMessage?chat_id=-42&parse_mode=HTML").await;
        let text = "shop: NodeDown is firing\n- node=a\nRunbook: r";
        assert_eq!(uri, "/bot1:token/sendMessage");
        assert_eq!(
            body,
            json!({ "chat_id": "-42", "text": text, "link_preview_options": { "is_disabled": true } })
        );

        let (uri, body) = received_json("/triggers/manual/paths/invoke?sp=%2Frun&sig=a").await;
        assert!(uri.ends_with("?sp=%2Frun&sig=a"), "{uri}");
        let line = &body["attachments"][0]["content"]["body"][1]["inlines"][0];
        assert_eq!(*line, json!({ "type": "TextRun", "text": "- node=a" }));
    }

    #[tokio::test]
    async fn refusal_is_quoted_without_the_token() {
        for (status, answer, expected) in [
            (StatusCode::OK, "ok", Ok("200 OK")),
            (StatusCode::NO_CONTENT, "", Ok("204 No Content")),
            (StatusCode::OK, r#"{"ok":false,"error":"archived"}"#, Err("archived")),
            (StatusCode::OK, "<!DOCTYPE html><p>Log in", Err("web page")),
            (StatusCode::MOVED_PERMANENTLY, "", Err("301")),
            (StatusCode::NOT_FOUND, "no /hooks/only-we-know here", Err("no /hooks/… here")),
        ] {
            let respond = move || async move { (status, [("location", "/elsewhere")], answer) };
            let router = Router::new().route("/hooks/only-we-know", post(respond));

            match (send_to(router, "/hooks/only-we-know").await, expected) {
                (Ok(text), Ok(part)) => assert!(text.contains(part), "{text}"),
                (Err(error), Err(part)) => assert!(describe(&error).contains(part), "{error}"),
                (sent, _) => panic!("{status} {answer}: {sent:?}"),
            }
        }
    }
}
