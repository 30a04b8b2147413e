//! Turns the lines that a forwarder sends into the lines that their programs wrote. All input is untrusted.
//!
//! A forwarder sends one [`Sent`] per line, as JSON.

use std::collections::HashMap;
use std::time::Duration;

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Deserializer, Serialize, de};

/// The first part of the source of every container.
pub const POD: &str = "pod";
/// How long the start of a line waits for its end. A program's last output may have no newline.
pub const PIECE_TIMEOUT: Duration = Duration::from_secs(5);
/// A longer line becomes several.
const MAX_MESSAGE_BYTES: usize = 256 << 10;
const MAX_UNFINISHED_LINES: usize = 16;
const MAX_REMEMBERED_SOURCES: usize = 1000;
/// A later time would keep the line above all newer ones in every search.
const MAX_CLOCK_LEAD: SignedDuration = SignedDuration::from_mins(5);

#[derive(Deserialize)]
struct Sent {
    time: Timestamp,
    /// A component, a systemd unit, or the path of a container's log file.
    source: String,
    /// Not always UTF-8: the container runtime may split a line inside a character.
    #[serde(deserialize_with = "string_as_bytes")]
    message: Vec<u8>,
}

impl Sent {
    /// Reads `TIME SOURCE MESSAGE`.
    fn from_words(line: &[u8]) -> Option<Self> {
        let ([time, source], message) = split_words(line)?;
        Some(Self { time: time.parse().ok()?, source: source.to_owned(), message: message.to_vec() })
    }
}

fn string_as_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    struct Bytes;

    impl de::Visitor<'_> for Bytes {
        type Value = Vec<u8>;

        fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            formatter.write_str("a string")
        }

        fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
            Ok(bytes.to_vec())
        }
    }

    deserializer.deserialize_bytes(Bytes)
}

/// The first `N` words of a line, and the rest.
pub fn split_words<const N: usize>(line: &[u8]) -> Option<([&str; N], &[u8])> {
    let mut parts = line.splitn(N + 1, |&byte| byte == b' ');
    let mut words = [""; N];
    for word in &mut words {
        *word = str::from_utf8(parts.next()?).ok()?;
    }
    Some((words, parts.next().unwrap_or_default()))
}

/// A component, a systemd unit, or `pod/NAMESPACE/POD/CONTAINER`. It is safe to use as a relative path.
#[derive(Debug, Clone, PartialEq, Eq, Hash, derive_more::Deref)]
pub struct Source(String);

impl Source {
    fn parse(text: String) -> Option<Self> {
        let is_name = |part: &&str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || br"-_.:@\".contains(&byte);
            (1..=255).contains(&part.len()) && !part.starts_with('.') && part.bytes().all(is_allowed)
        };

        let parts: Vec<_> = text.split('/').collect();
        let length = if parts[0] == POD { 4 } else { 1 };
        (parts.len() == length && parts.iter().all(is_name)).then_some(Self(text))
    }

    /// The kubelet names a container's file `NAMESPACE_POD_UID/CONTAINER/RESTARTS.log`.
    fn of_container(file: &str) -> Option<Self> {
        let mut parts = file.split('/');
        let mut pod = parts.next()?.split('_');
        Self::parse([POD, pod.next()?, pod.next()?, parts.next()?].join("/"))
    }
}

#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, strum::Display, strum::EnumString,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Stream {
    Stdout,
    Stderr,
}

/// A line in the store. Its directory names the node and the source.
#[serde_with::skip_serializing_none]
#[derive(Debug, Serialize, Deserialize)]
pub struct Record {
    pub time: Timestamp,
    pub stream: Option<Stream>,
    pub message: String,
}

#[derive(Debug)]
pub struct Entry {
    pub source: Source,
    pub record: Record,
}

/// A line of which more pieces may follow.
struct Draft {
    source: Source,
    stream: Option<Stream>,
    time: Timestamp,
    message: Vec<u8>,
    received: Timestamp,
}

/// The time that the last line of a source was sent with, and how many lines before it had the same.
struct LastTime {
    time: Timestamp,
    repeats: i64,
}

/// The state of one connection.
#[derive(Default)]
pub struct Decoder {
    /// By the container's file, so that a restarted container continues no line.
    unfinished: HashMap<(String, Stream), Draft>,
    last_times: HashMap<Source, LastTime>,
    entries: Vec<Entry>,
}

impl Decoder {
    /// Ignores heartbeats and malformed lines.
    pub fn push(&mut self, line: &[u8], now: Timestamp) {
        if let Ok(sent) = serde_json::from_slice(line) {
            self.accept(sent, now);
        }
    }

    /// Reads a line of a file that lies directly in a node's directory: JSON as sent, or `TIME SOURCE MESSAGE`.
    pub fn push_stored(&mut self, line: &[u8], now: Timestamp) {
        if line.starts_with(b"{") {
            self.push(line, now);
        } else if let Some(sent) = Sent::from_words(line) {
            self.accept(sent, now);
        }
    }

    fn accept(&mut self, Sent { time, source, message }: Sent, now: Timestamp) {
        if let Some(file) = source.strip_prefix("/var/log/pods/") {
            self.push_piece(file, &message, now);
        } else if let Some(source) = Source::parse(source) {
            self.complete(Draft { source, stream: None, time, message, received: now });
        }
    }

    /// The runtime writes `TIME STREAM TAG TEXT`. It splits a line at 16 KiB, and gives all pieces but the last the tag `P`.
    fn push_piece(&mut self, file: &str, line: &[u8], now: Timestamp) {
        let Some(([time, stream, tag], text)) = split_words(line) else { return };
        let (Some(source), Ok(time), Ok(stream)) = (Source::of_container(file), time.parse(), stream.parse())
        else {
            return;
        };

        let key = (file.to_owned(), stream);
        let new = Draft { source, stream: Some(stream), time, message: Vec::new(), received: now };
        let mut draft = self.unfinished.remove(&key).unwrap_or(new);
        draft.message.extend(text);
        draft.received = now;

        if tag == "P" && draft.message.len() < MAX_MESSAGE_BYTES {
            self.limit_unfinished();
            self.unfinished.insert(key, draft);
        } else {
            self.complete(draft);
        }
    }

    /// Ends the line that has waited longest, so that stalled containers cannot keep the lines of others from being joined.
    fn limit_unfinished(&mut self) {
        if self.unfinished.len() < MAX_UNFINISHED_LINES {
            return;
        }
        let stalest =
            self.unfinished.iter().min_by_key(|(_, draft)| draft.received).map(|(key, _)| key.clone());
        if let Some(draft) = stalest.and_then(|key| self.unfinished.remove(&key)) {
            self.complete(draft);
        }
    }

    fn complete(&mut self, draft: Draft) {
        let is_plausible = draft.time.duration_since(draft.received) < MAX_CLOCK_LEAD;
        let time = if is_plausible { draft.time.max(Timestamp::UNIX_EPOCH) } else { draft.received };
        let time = self.distinct_time(&draft.source, time);

        let message = String::from_utf8_lossy(&draft.message).into_owned();
        let record = Record { time, stream: draft.stream, message };
        self.entries.push(Entry { source: draft.source, record });
    }

    /// Adds a nanosecond for each earlier line with the same time. The times then keep the order of the lines, tell
    /// repeated messages apart, and are the same on all masters.
    fn distinct_time(&mut self, source: &Source, time: Timestamp) -> Timestamp {
        if self.last_times.len() > MAX_REMEMBERED_SOURCES {
            self.last_times.clear();
        }

        let same = self.last_times.get(source).filter(|last| last.time == time);
        let repeats = same.map_or(0, |last| last.repeats + 1);
        self.last_times.insert(source.clone(), LastTime { time, repeats });
        time + SignedDuration::from_nanos(repeats)
    }

    /// Removes the complete lines, and those that have waited too long for their end.
    pub fn take(&mut self, now: Timestamp) -> Vec<Entry> {
        let is_overdue = |draft: &Draft| now.duration_since(draft.received).unsigned_abs() >= PIECE_TIMEOUT;
        let overdue: Vec<_> = self.unfinished.extract_if(|_, draft| is_overdue(draft)).collect();
        for (_, draft) in overdue {
            self.complete(draft);
        }
        std::mem::take(&mut self.entries)
    }

    pub fn finish(mut self) -> Vec<Entry> {
        self.take(Timestamp::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: &str = "2026-01-01T00:00:00Z";

    fn decode(lines: &[Vec<u8>]) -> Vec<Entry> {
        let mut decoder = Decoder::default();
        for line in lines {
            decoder.push(line, TIME.parse().unwrap());
        }
        decoder.finish()
    }

    fn sent(time: &str, source: &str, message: &str) -> Vec<u8> {
        serde_json::json!({ "time": time, "source": source, "message": message }).to_string().into_bytes()
    }

    fn piece(restarts: u32, stream_and_tag: &str, text: &[u8]) -> Vec<u8> {
        let file = format!("/var/log/pods/shop_web_1234/main/{restarts}.log");
        let start = format!(r#"{{"time":"{TIME}","source":"{file}","message":"{TIME} {stream_and_tag} "#);
        [start.as_bytes(), text, b"\"}"].concat()
    }

    #[test]
    fn pieces_are_joined_only_within_one_stream_of_one_container() {
        let entries = decode(&[
            piece(0, "stdout P", b" caf\xc3"),
            piece(0, "stderr F", br"a\tb\u001b\u0000"),
            piece(0, "stdout F", b"\xa9 "),
            piece(0, "stdout P", b"last words"),
            piece(1, "stdout F", b""),
        ]);

        let messages: Vec<_> = entries.iter().map(|entry| entry.record.message.as_str()).collect();
        assert_eq!(messages, ["a\tb\x1b\0", " café ", "", "last words"]);
        assert_eq!(entries[0].source.as_str(), "pod/shop/web/main");
    }

    #[test]
    fn repeated_lines_get_increasing_times_and_none_lies_in_the_future() {
        let line = |time| sent(time, "kubelet", "same");
        let entries = decode(&[line(TIME), line(TIME), line("9999-01-01T00:00:00Z")]);

        let start: Timestamp = TIME.parse().unwrap();
        let offsets: Vec<_> =
            entries.iter().map(|entry| entry.record.time.duration_since(start).as_nanos()).collect();
        assert_eq!(offsets, [0, 1, 2]);
    }

    #[test]
    fn source_cannot_leave_the_directory_of_its_node() {
        let count = |source: &str| decode(&[sent(TIME, source, &format!("{TIME} stdout F text"))]).len();
        for source in ["user@1.service", "pod/a/b.c/d", "/var/log/pods/a_b_1/c/0.log"] {
            assert_eq!(count(source), 1, "{source}");
        }
        for source in
            ["..", "../other", "/etc", "pod", "pod/../../x", "pod/a//c", "/var/log/pods/.._.._1/x/0.log"]
        {
            assert_eq!(count(source), 0, "{source}");
        }
    }
}
