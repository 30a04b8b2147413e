//! Turns the counters in a kubelet's `/metrics/resource` into rates. An agent controls that text.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;

/// A shorter time since a container's start would show only the burst of its start.
const MIN_FIRST_WINDOW: Duration = Duration::from_secs(10);
/// A longer time since a container's start would hide its present load.
const MAX_FIRST_WINDOW: Duration = Duration::from_secs(45);

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Usage {
    /// The end of `window`.
    pub time: Timestamp,
    pub window: Duration,
    /// The mean during `window`.
    pub nanocores: u64,
    /// The working set.
    pub memory_bytes: u64,
}

/// The CPU time that a container or a node had used at some time.
#[derive(Debug, Clone, Copy)]
struct Counter {
    time: Timestamp,
    cpu: Duration,
}

#[derive(Debug, Default)]
struct Series {
    started: Option<Timestamp>,
    /// The start and the end of the window.
    first: Option<Counter>,
    last: Option<Counter>,
    memory_bytes: u64,
}

impl Series {
    /// Chooses the start of the window.
    fn continue_from(&mut self, earlier: Option<&Self>) {
        let Some(last) = self.last else { return };

        let earlier = earlier.filter(|earlier| earlier.started == self.started);
        self.first = match earlier.and_then(|earlier| earlier.last) {
            Some(previous) if previous.time < last.time => Some(previous),
            // The kubelet has not measured again.
            Some(_) => earlier.and_then(|earlier| earlier.first),
            None => self.started.map(|time| Counter { time, cpu: Duration::ZERO }).filter(|start| {
                let age = last.time.duration_since(start.time).unsigned_abs();
                (MIN_FIRST_WINDOW..=MAX_FIRST_WINDOW).contains(&age)
            }),
        };
    }

    fn usage(&self) -> Option<Usage> {
        let first = self.first?;
        let last = self.last?;
        let window = Duration::try_from(last.time.duration_since(first.time)).ok()?;

        let used = last.cpu.checked_sub(first.cpu)?;
        let nanocores = (used.as_nanos() * 1000).checked_div(window.as_millis())?.try_into().ok()?;
        Some(Usage { time: last.time, window, nanocores, memory_bytes: self.memory_bytes })
    }
}

/// The series of a node and of its containers, by [`key`].
#[derive(Debug, Default)]
pub struct NodeSeries(BTreeMap<String, Series>);

/// All three parts are empty for the node itself.
fn key(namespace: &str, pod: &str, container: &str) -> String {
    [namespace, pod, container].join("/")
}

impl NodeSeries {
    pub fn node(&self) -> Option<Usage> {
        self.container("", "", "")
    }

    pub fn container(&self, namespace: &str, pod: &str, container: &str) -> Option<Usage> {
        self.0.get(&key(namespace, pod, container))?.usage()
    }
}

/// A line `NAME{LABELS} VALUE MILLISECONDS`. The labels are object names, so they have no spaces, commas or escapes.
struct Sample<'a> {
    name: &'a str,
    labels: &'a str,
    /// Every value is a time or a size, and so has the range of a duration.
    value: Duration,
    time: Option<Timestamp>,
}

impl<'a> Sample<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let mut fields = line.split(' ');
        let series = fields.next()?.trim_end_matches('}');
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));

        let value = Duration::try_from_secs_f64(fields.next()?.parse().ok()?).ok()?;
        let time = fields.next().and_then(|time| Timestamp::from_millisecond(time.parse().ok()?).ok());
        Some(Self { name, labels, value, time })
    }

    fn label(&self, name: &str) -> &'a str {
        let mut pairs = self.labels.split(',').filter_map(|pair| pair.split_once('='));
        pairs.find(|(key, _)| *key == name).map_or("", |(_, value)| value.trim_matches('"'))
    }
}

/// Whether the node has no cgroup controllers, like a `local` node on a host with cgroup v1. Its kubelet then reports
/// zero for all containers, although its cAdvisor has their CPU time.
pub fn lacks_controllers(text: &str) -> bool {
    text.contains("\nnode_memory_working_set_bytes 0 ")
}

/// The lines of `/metrics/cadvisor` with the CPU time of pods' containers, which [`read`] also understands.
pub fn cpu_lines(cadvisor: &str) -> impl Iterator<Item = &str> {
    cadvisor.split_inclusive('\n').filter(|line| {
        Sample::parse(line.trim_end()).is_some_and(|sample| {
            sample.name == "container_cpu_usage_seconds_total" && !sample.label("container").is_empty()
        })
    })
}

/// Reads a kubelet's answer, and skips the lines that it cannot use. `earlier` is the result for its previous answer.
pub fn read(text: &str, earlier: Option<&NodeSeries>) -> NodeSeries {
    let mut all = BTreeMap::<String, Series>::new();
    for sample in text.lines().filter_map(Sample::parse) {
        let Some(("container" | "node", figure)) = sample.name.split_once('_') else { continue };
        let key = key(sample.label("namespace"), sample.label("pod"), sample.label("container"));
        let series = all.entry(key).or_default();

        match figure {
            "cpu_usage_seconds_total" => {
                series.last = sample.time.map(|time| Counter { time, cpu: sample.value });
            }
            "memory_working_set_bytes" => series.memory_bytes = sample.value.as_secs(),
            "start_time_seconds" => series.started = Timestamp::UNIX_EPOCH.checked_add(sample.value).ok(),
            _ => {}
        }
    }

    for (key, series) in &mut all {
        series.continue_from(earlier.and_then(|earlier| earlier.0.get(key)));
    }
    NodeSeries(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The answer at `now` for a container that started at `started`. All arguments are in seconds.
    fn answer(started: u32, now: u32, cpu: &str) -> String {
        let labels = r#"{container="main",namespace="shop",pod="web"}"#;
        format!(
            "# TYPE container_cpu_usage_seconds_total counter\n\
             container_cpu_usage_seconds_total{labels} {cpu} {now}000\n\
             container_memory_working_set_bytes{labels} 2.097152e+06 {now}000\n\
             container_start_time_seconds{labels} {started}\n\
             node_cpu_usage_seconds_total {cpu} {now}000\n\
             pod_cpu_usage_seconds_total{{namespace=\"shop\",pod=\"web\"}} 99 {now}000\n"
        )
    }

    fn millicores(series: &NodeSeries) -> Option<u64> {
        series.container("shop", "web", "main").map(|usage| usage.nanocores / 1_000_000)
    }

    #[test]
    fn rate_is_that_between_the_last_two_measurements() {
        let first = read(&answer(1, 1000, "50"), None);
        assert_eq!(millicores(&first), None);

        let second = read(&answer(1, 1010, "52.5"), Some(&first));
        assert_eq!(millicores(&second), Some(250));
        assert_eq!(second.container("shop", "web", "main").unwrap().memory_bytes, 2 << 20);
        assert_eq!(second.node().unwrap().nanocores, 250_000_000);

        let repeated = read(&answer(1, 1010, "52.5"), Some(&second));
        assert_eq!(millicores(&repeated), Some(250));
    }

    #[test]
    fn restarted_container_is_measured_from_its_start() {
        let before = read(&answer(1, 1000, "1"), None);
        assert_eq!(millicores(&read(&answer(1005, 1025, "10"), Some(&before))), Some(500));
        assert_eq!(millicores(&read(&answer(1020, 1025, "10"), Some(&before))), None);
    }

    #[test]
    fn impossible_counters_give_no_usage() {
        let before = read(&answer(1, 1000, "50"), None);
        for cpu in ["49", "NaN", "+Inf", "-1", "1e19", "1e300", ""] {
            assert_eq!(millicores(&read(&answer(1, 1010, cpu), Some(&before))), None, "{cpu}");
        }
    }
}
