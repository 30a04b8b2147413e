//! Turns a notification of Alertmanager into the text that every receiver gets.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use castrum_kube_api::alerts::subject;
use itertools::Itertools as _;
use serde::Deserialize;

// In bytes. Together with the markup, they stay below the lowest limit of any service, which is Discord's 2,000 characters.
const MAX_TITLE: usize = 150;
const MAX_BODY: usize = 1550;
const MAX_RUNBOOK: usize = 200;
// The body has room for the summary and at least one alert.
const MAX_SUMMARY: usize = 400;
const MAX_ALERT: usize = 1100;

type Pairs = BTreeMap<String, String>;

/// A group of alerts: <https://prometheus.io/docs/alerting/0.28/configuration/#webhook_config>.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Notification {
    status: Status,
    alerts: Vec<Alert>,
    common_labels: Pairs,
    common_annotations: Pairs,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Alert {
    status: Status,
    labels: Pairs,
    annotations: Pairs,
    /// In RFC 3339, which sorts by time.
    starts_at: String,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
enum Status {
    Firing,
    Resolved,
}

/// Every part has passed [`inert`].
pub(super) struct Message {
    pub(super) title: String,
    /// The summary, and a line for each alert. Never empty.
    pub(super) body: String,
    /// A line with the runbook's command or URL.
    pub(super) runbook: Option<String>,
    pub(super) tone: Tone,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tone {
    Critical,
    Warning,
    Good,
}

impl Notification {
    pub(super) fn is_firing(&self) -> bool {
        self.status == Status::Firing
    }

    /// The value that all alerts have for this label, or else an empty text.
    pub(super) fn label(&self, name: &str) -> &str {
        value(&self.common_labels, name)
    }

    /// The newest alerts come first, so that a long list hides only those that earlier messages have named.
    fn body(&self) -> String {
        let summary = inert(value(&self.common_annotations, "summary"), MAX_SUMMARY);
        let alerts =
            self.alerts.iter().sorted_by_key(|alert| (alert.status, Reverse(alert.starts_at.clone())));
        let lines: Vec<_> = alerts.filter_map(|alert| self.line(alert)).collect();

        let mut body = summary;
        for (index, line) in lines.iter().enumerate() {
            body.push('\n');
            if body.len() + line.len() > MAX_BODY {
                body.extend(["and ", &(lines.len() - index).to_string(), " more"]);
                break;
            }
            body.push_str(line);
        }
        body.trim_start().to_owned()
    }

    /// `None` if the alert has nothing to add to the title and the common summary.
    fn line(&self, alert: &Alert) -> Option<String> {
        let status = if alert.status == self.status { "" } else { "resolved" };
        let has_common_summary = self.common_annotations.contains_key("summary");
        let summary = if has_common_summary { "" } else { value(&alert.annotations, "summary") };
        let subject = subject(&alert.labels);

        let parts = [status, subject.as_str(), summary, value(&alert.annotations, "description")];
        let text = parts.into_iter().map(str::trim).filter(|part| !part.is_empty()).join(": ");
        (!text.is_empty()).then(|| format!("- {}", inert(&text, MAX_ALERT)))
    }

    fn tone(&self) -> Tone {
        let is_critical =
            |alert: &Alert| alert.status == Status::Firing && value(&alert.labels, "severity") == "critical";
        match self.status {
            Status::Resolved => Tone::Good,
            Status::Firing if self.alerts.iter().any(is_critical) => Tone::Critical,
            Status::Firing => Tone::Warning,
        }
    }
}

impl Message {
    pub(super) fn new(cluster: &str, notification: &Notification) -> Self {
        let title = format!("{cluster}: {} is {}", notification.label("alertname"), notification.status);
        let title = inert(&title, MAX_TITLE);
        let body = notification.body();

        let annotations = &notification.common_annotations;
        let runbook = annotations.get("runbook_url").or_else(|| annotations.get("runbook"));
        Self {
            body: if body.is_empty() { title.clone() } else { body },
            title,
            runbook: runbook.map(|runbook| format!("Runbook: {}", inert(runbook, MAX_RUNBOOK))),
            tone: notification.tone(),
        }
    }

    pub(super) fn test(cluster: &str, node: &str) -> Self {
        let body =
            format!("{node} has sent this test for `castrum apply`. The cluster's alerts will arrive here.");
        Self {
            title: inert(&format!("{cluster}: test message"), MAX_TITLE),
            body: inert(&body, MAX_BODY),
            runbook: None,
            tone: Tone::Good,
        }
    }

    /// The text below the title, for a service that shows it as it is.
    pub(super) fn plain_text(&self) -> String {
        std::iter::once(&self.body).chain(&self.runbook).join("\n")
    }

    /// The text below the title, for a service with Markdown or Slack's markup. Those have no common way to escape a
    /// character, but all leave a code block alone. The runbook is outside, so that its URL becomes a link.
    pub(super) fn markdown(&self) -> String {
        let block = format!("```\n{}\n```", self.body);
        std::iter::once(&block).chain(&self.runbook).join("\n")
    }
}

fn value<'a>(pairs: &'a Pairs, name: &str) -> &'a str {
    pairs.get(name).map_or_default(String::as_str)
}

/// One line of at most `max_bytes` that can neither mention a user, disguise a link nor end a code block, in any service.
/// Agents and tenants write some of the labels and annotations.
pub(super) fn inert(text: &str, max_bytes: usize) -> String {
    let substitute = |char: char| match char {
        '`' => '\'',
        '<' => '‹',
        '>' => '›',
        '@' => '＠',
        // Separators of lines, and changes of the writing direction.
        '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => ' ',
        _ if char.is_control() => ' ',
        _ => char,
    };
    let mut line = text.chars().map(substitute).collect::<String>().trim().replace("](", "] (");

    if line.len() > max_bytes {
        line.truncate(line.floor_char_boundary(max_bytes - '…'.len_utf8()));
        line.push('…');
    }
    line
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn alert(pod: &str, minute: usize, annotations: &Value) -> Value {
        let labels =
            json!({ "alertname": "PodCrashLooping", "job": "cluster", "namespace": "shop", "pod": pod });
        let starts_at = format!("2027-01-01T10:{minute:02}:00Z");
        json!({ "status": "firing", "labels": labels, "annotations": annotations, "startsAt": starts_at })
    }

    fn message(alerts: &[Value], annotations: &Value) -> Message {
        let labels = json!({ "alertname": "PodCrashLooping" });
        let body = json!({ "status": "firing", "alerts": alerts, "commonLabels": labels, "commonAnnotations": annotations });
        Message::new("prod", &serde_json::from_value(body).unwrap())
    }

    #[test]
    fn message_names_each_pod_and_the_runbook() {
        let annotations = json!({ "summary": "It restarts.", "runbook": "castrum explain PodCrashLooping" });
        let mut alerts =
            [alert("old", 1, &annotations), alert("new", 2, &annotations), alert("well", 3, &annotations)];
        alerts[2]["status"] = json!("resolved");

        let message = message(&alerts, &annotations);

        assert_eq!(message.title, "prod: PodCrashLooping is firing");
        assert_eq!(message.tone, Tone::Warning);
        assert_eq!(
            message.plain_text(),
            "It restarts.\n- namespace=shop pod=new\n- namespace=shop pod=old\n- resolved: namespace=shop pod=well\n\
             Runbook: castrum explain PodCrashLooping"
        );
    }

    #[test]
    fn different_summaries_are_all_shown() {
        let alerts =
            [alert("a", 2, &json!({ "summary": "One." })), alert("b", 1, &json!({ "summary": "Two." }))];

        assert_eq!(
            message(&alerts, &json!({})).body,
            "- namespace=shop pod=a: One.\n- namespace=shop pod=b: Two."
        );
    }

    #[test]
    fn no_label_or_annotation_mentions_links_or_leaves_the_code_block() {
        let text = "a\n```\u{2028}@everyone <!channel> <@U1> [safe](https://evil.example) *b*";
        let annotations = json!({ "summary": text, "description": text, "runbook": text });

        let markdown = message(&[alert(text, 1, &annotations)], &annotations).markdown();

        assert_eq!(markdown.lines().count(), 5, "{markdown}");
        assert_eq!(markdown.matches('`').count(), 6, "{markdown}");
        assert!(!markdown.contains(['@', '<', '>', '\u{2028}']) && !markdown.contains("]("), "{markdown}");
        assert_eq!(markdown.matches("everyone").count(), 4, "{markdown}");
    }

    #[test]
    fn long_message_fits_discord_and_counts_the_omitted_alerts() {
        let long = "<ü".repeat(3000);
        let annotations = json!({ "summary": long, "description": long, "runbook": long });
        let alerts: Vec<_> =
            (0..50).map(|minute| alert(&format!("web-{minute}"), minute, &annotations)).collect();

        let message = message(&alerts, &annotations);

        assert!(MAX_TITLE + message.markdown().len() < 1990, "{}", message.markdown().len());
        assert!(
            message.body.contains("pod=web-49") && message.body.ends_with("\nand 49 more"),
            "{}",
            message.body
        );
    }
}
