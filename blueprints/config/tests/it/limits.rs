//! Input designed to exhaust the parser is refused within limits of time and memory.
//!
//! The memory limit applies to the whole process, so it includes the other tests of this binary.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_macros,
    reason = "the test measures and prints its own CPU time and memory"
)]

use std::fs;
use std::time::Duration;

use castrum_config::check::check;
use castrum_config::document::{BYTES_LIMIT, Findings, read};

const HEAD: &str = "apiVersion: castrum/v1\nname: demo\nsites: { here: { provider: sim } }\n";

/// Repeats `piece` between `before` and `after` up to the size limit.
fn filled(before: &str, piece: impl Fn(usize) -> String, after: &str) -> Vec<u8> {
    times(usize::MAX, before, piece, after)
}

/// Like `filled`, but with at most `max_count` pieces, to stay below the parser's limit on the number of
/// values.
fn times(max_count: usize, before: &str, piece: impl Fn(usize) -> String, after: &str) -> Vec<u8> {
    let mut text = before.to_owned();
    for at in 0..max_count {
        let piece = piece(at);
        if text.len() + piece.len() + after.len() > BYTES_LIMIT {
            break;
        }
        text.push_str(&piece);
    }
    text.push_str(after);
    text.into_bytes()
}

fn constant(piece: &str) -> impl Fn(usize) -> String + '_ {
    move |_| piece.to_owned()
}

fn alias_bomb() -> Vec<u8> {
    let level = |at: usize| {
        let uses = vec![format!("*a{}", at.saturating_sub(1)); 9].join(", ");
        format!("a{at}: &a{at} [{uses}]\n")
    };
    let mut text = "a0: &a0 [x, x, x, x, x, x, x, x, x]\n".to_owned();
    (1..30).for_each(|at| text.push_str(&level(at)));
    text.into_bytes()
}

fn groups() -> String {
    format!("{HEAD}groups:\n")
}

fn settings() -> String {
    format!("{HEAD}stack: {{ settings: {{ etcd: {{ x: ")
}

fn rack() -> String {
    format!("{HEAD}groups:\n  rack:\n    role: agent\n    machines:\n")
}

type Case = (&'static str, fn() -> Vec<u8>);

fn cases() -> Vec<Case> {
    vec![
        ("larger than allowed", || vec![b'#'; BYTES_LIMIT + 1]),
        ("alias bomb", alias_bomb),
        ("many anchors", || filled("a: [", |at| format!("&a{at} b,"), "]")),
        ("many aliases", || filled("a: &a b\nc: [", constant("*a,"), "]")),
        ("flow depth", || filled("a: ", constant("["), "")),
        ("flow map depth", || filled("", constant("{a: "), "")),
        ("block depth", || filled("", constant("- "), "a")),
        ("key depth", || filled("", constant("? "), "a")),
        ("brackets side by side", || filled("a: [", constant("[],"), "]")),
        ("braces side by side", || filled("a: [", constant("{},"), "]")),
        ("empty entries", || filled("a: [", constant("a,"), "]")),
        ("unknown keys", || filled("", |at| format!("k{at}: 1\n"), "")),
        ("unknown keys in a flow", || filled("{", |at| format!("k{at}: 1,"), "}")),
        ("equal keys", || filled("", constant("a: 1\n"), "")),
        ("equal keys in a flow", || filled("{", constant("a: 1,"), "}")),
        ("small groups", || filled(&groups(), |at| format!("  g{at}: {{}}\n"), "")),
        ("groups of unknown sites", || {
            filled(&groups(), |at| format!("  g{at}: {{role: agent, site: s{at}}}\n"), "")
        }),
        ("sites", || {
            filled(
                "sites:\n",
                |at| format!("  s{at}: {{provider: a}}\n"),
                "groups: {m: {role: master, site: x}}",
            )
        }),
        ("equal machines", || filled(&rack(), constant("    - {address: a}\n"), "")),
        ("wrong machines", || filled(&rack(), constant("    - {adress: -a}\n"), "")),
        ("long scalar", || filled("name: ", constant("x"), "")),
        ("long quoted scalar", || filled("name: \"", constant("\\x41"), "\"")),
        ("long block scalar", || filled("name: |\n", constant("  x\n"), "")),
        ("long plain scalar of many lines", || filled("name: x\n", constant("  x\n"), "")),
        ("long key", || filled("", constant("x"), ": 1")),
        ("long number", || filled(&settings(), constant("9"), " } } }")),
        ("many numbers", || filled(&format!("{}[", settings()), constant("1e9,"), "] } } }")),
        ("comments", || filled("", constant("#\n"), "name: a")),
        ("comments behind", || filled("", |at| format!("k{at}: 1 # c\n"), "")),
        ("blank lines", || filled("", constant("\n"), "name: a")),
        ("spaces", || filled("name: a", constant(" "), "b")),
        ("tabs", || filled("name:", constant("\t"), "b")),
        ("documents", || filled("", constant("---\n"), "")),
        ("directives", || filled("", constant("%A b\n"), "---\n")),
        ("tags", || filled("a: [", constant("!a b,"), "]")),
        ("quotes that never end", || filled("", constant("\"a\n"), "")),
        ("colons", || filled("", constant(":"), "")),
        ("question marks", || filled("", constant("?\n"), "")),
        ("carriage returns", || filled("", constant("\r"), "a: b")),
        ("one long line of errors", || filled(&format!("{HEAD}groups: {{"), |at| format!("G{at}: 1,"), "}")),
        ("wide characters", || filled("{", |at| format!("ä{at}: 1,"), "}")),
        ("bytes that are not UTF-8", || vec![0xff; BYTES_LIMIT]),
        ("NUL bytes", || vec![0; BYTES_LIMIT]),
        ("byte order marks", || filled("", constant("\u{feff}"), "")),
        ("machines, all of them good", || filled(&rack(), |at| format!("    - {{address: h{at}}}\n"), "")),
        ("unknown keys, fewer", || times(29_000, "", |at| format!("k{at}: 1\n"), "")),
        ("equal keys, fewer", || times(29_000, "", constant("a: 1\n"), "")),
        ("small groups, fewer", || times(29_000, &groups(), |at| format!("  g{at}: {{}}\n"), "")),
        ("groups of unknown sites, fewer", || {
            times(9_900, &groups(), |at| format!("  g{at}: {{role: agent, site: s{at}}}\n"), "")
        }),
        ("sites, fewer", || {
            times(
                14_900,
                "sites:\n",
                |at| format!("  s{at}: {{provider: a}}\n"),
                "groups: {m: {role: master, site: x}}",
            )
        }),
        ("equal machines, fewer", || times(19_900, &rack(), constant("    - {address: a}\n"), "")),
        ("wrong machines, fewer", || times(19_900, &rack(), constant("    - {adress: -a}\n"), "")),
        ("many numbers, fewer", || times(59_000, &format!("{}[", settings()), constant("1e9,"), "] } } }")),
        ("comments behind, fewer", || times(29_000, "", |at| format!("k{at}: 1 # c\n"), "")),
        ("one long line of errors, fewer", || {
            times(29_000, &format!("{HEAD}groups: {{"), |at| format!("G{at}: 1,"), "}")
        }),
        ("wide characters, fewer", || times(29_000, "{", |at| format!("ä{at}: 1,"), "}")),
    ]
}

fn findings(bytes: &[u8]) -> Findings {
    let document = read("hostile.yaml", bytes);
    check(&document).map_or_else(|findings| findings, |checked| checked.warnings)
}

/// Returns the CPU time for checking a blueprint and rendering its diagnostics, and those diagnostics.
fn measure(bytes: &[u8]) -> (Duration, Findings) {
    let start = thread_cpu_time();
    let findings = findings(bytes);
    let text = findings.render().len() + serde_json::json!(findings.list).to_string().len();
    assert!(text < 512 * 1024, "{text} bytes of findings");
    (thread_cpu_time().saturating_sub(start), findings)
}

/// Returns this thread's CPU time, which excludes other load on the machine.
fn thread_cpu_time() -> Duration {
    let schedstat = fs::read_to_string("/proc/thread-self/schedstat").expect("Linux provides schedstat");
    let nanos = schedstat.split_whitespace().next().and_then(|word| word.parse().ok());
    Duration::from_nanos(nanos.expect("a number"))
}

fn peak_memory_kib() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    line.split_whitespace().next()?.parse().ok()
}

#[test]
fn malicious_input_stays_within_time_and_memory_limits() {
    // Test builds are about 30 times slower than the release build.
    let limit = Duration::from_secs(3);

    let mut slow = Vec::new();
    for (name, make) in cases() {
        let bytes = make();
        let (took, found) = measure(&bytes);
        println!(
            "{name:36} {:>8} KiB {took:>12.1?} {:>4} findings",
            bytes.len() / 1024,
            found.list.len() + found.omitted
        );
        if took > limit {
            slow.push((name, took));
        }
        assert!(found.has_errors(), "{name} is refused");
    }
    assert_eq!(slow, [], "these took more than {limit:?}");
    if let Some(peak) = peak_memory_kib() {
        println!("at most {peak} KiB resident");
        assert!(peak < 64 * 1024, "{peak} KiB");
    }
}
