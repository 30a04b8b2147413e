//! Formatting of durations, sizes, names, wrapped text and tables.

use castrum_model::names::Timestamp;
use castrum_planner::plan::{StepId, Subject};
use castrum_state::text::{clean, utc};
use unicode_width::UnicodeWidthStr as _;

use crate::view::names::{natural, ranges};
use crate::view::style::{Tone, age, bytes, duration, fit, shell_word, wrap};
use crate::view::table::{Table, cell, toned};

#[test]
fn formats_durations() {
    let cases = [
        (0, "0.0s"),
        (450, "0.4s"),
        (9_999, "9.9s"),
        (12_345, "12s"),
        (83_000, "1m 23s"),
        (7_500_000, "2h 05m"),
        (273_600_000, "3d 4h"),
    ];
    for (ms, text) in cases {
        assert_eq!(duration(ms), text);
    }
    assert_eq!(duration(u64::MAX), "213503982334d 14h");
    assert_eq!(age(Timestamp(0), Timestamp(5)), None);
    assert_eq!(age(Timestamp(9_000), Timestamp(5_000)).as_deref(), Some("0s"));
}

#[test]
fn formats_sizes() {
    let cases =
        [(0, "0 B"), (1023, "1023 B"), (1024, "1.0 KiB"), (1_500_000, "1.4 MiB"), (u64::MAX, "16383.9 PiB")];
    for (count, text) in cases {
        assert_eq!(bytes(count), text);
    }
}

#[test]
fn abbreviates_consecutive_names_to_ranges() {
    let names = |names: &[&'static str]| ranges(names.iter().copied(), 3);
    assert_eq!(names(&[]), "");
    assert_eq!(names(&["a-10", "a-9", "a-8"]), "a-8..a-10");
    assert_eq!(names(&["a-1", "a-2", "b-1"]), "a-1, a-2, b-1");
    assert_eq!(names(&["a-1", "a-3", "a-5", "a-7", "a-8"]), "a-1, a-3, a-5, and 2 more");
    assert!(natural("agents-2") < natural("agents-10"));
}

#[test]
fn subject_of_a_step_or_wait_names_its_node_if_it_has_one() {
    let node = super::fixtures::node;
    let component = super::fixtures::component;
    let ensure = |path: &str| StepId::Ensure { path: path.parse().unwrap() }.into();
    let cases: [(Subject, _); 9] = [
        (StepId::Enroll { node: node("masters-1") }.into(), Some("masters-1")),
        (StepId::Publish { node: node("big-agents-12"), generation: 7 }.into(), Some("big-agents-12")),
        (ensure("here/machine/agents-2"), Some("agents-2")),
        (Subject::Component { component: component("etcd"), node: node("agents-2") }, Some("agents-2")),
        (Subject::Node { node: node("agents-2") }, Some("agents-2")),
        (ensure("here/image/debian-13"), None),
        (StepId::EndRestore { component: component("tasks") }.into(), None),
        (StepId::ResolvePackages.into(), None),
        (Subject::Certificates, None),
    ];
    for (subject, expected) in cases {
        assert_eq!(subject.node(), expected.map(node), "{subject}");
    }
}

#[test]
fn wrapped_text_fits_the_width() {
    let text = "  + one two three four five six seven eight nine ten eleven 日本語日本語 twelve";
    for width in [24, 30, 50] {
        let folded = wrap(text, width, 4);
        assert!(folded.lines().all(|line| line.width() <= width), "{folded}");
        assert_eq!(
            folded.split_whitespace().collect::<Vec<_>>(),
            text.split_whitespace().collect::<Vec<_>>()
        );
    }
    assert_eq!(wrap(text, 0, 4), text);
    assert_eq!(fit("日本 語語語", 7), "日本 …");
    assert_eq!(fit("abc", 1), "…");
}

#[test]
fn identifiers_and_commands_are_never_split_or_truncated() {
    let path = "/srv/clusters/production/backups/etcd.backup";
    let command = "`castrum node ssh masters-1 -f a.yaml`";
    let wrapped = wrap(&format!("see {path} and run {command}, then apply"), 24, 2);
    assert!(wrapped.contains(path) && wrapped.contains(command), "{wrapped}");
    assert_eq!(fit("waits for 10.199.150.10", 18), "waits for …");
    let mut table = Table::new(&["NAME", "SIZE", "ADDRESS"]).optional_columns(&["SIZE"]);
    table.row([cell(path), cell("1 KiB"), cell("10.199.150.10")]);
    let row = |width| table.render(&super::fixtures::opts(width)).lines().last().unwrap().to_owned();
    assert_eq!(row(40), format!("{path}  10.199.150.10"));
    assert_eq!(row(0), format!("{path}  1 KiB  10.199.150.10"));
}

#[test]
fn untrusted_text_is_truncated_and_sanitized() {
    assert_eq!(clean("a\u{1b}[1mb\nc\td\u{85}"), "a\u{fffd}[1mb c d\u{fffd}");
    assert!(clean(&"x".repeat(1_000_000)).len() < 3_000);
    assert_eq!(shell_word("a b'c"), "'a b'\\''c'");
    assert_eq!(shell_word("a/b-1.yaml"), "a/b-1.yaml");
    assert_eq!(utc(Timestamp(1_767_323_045_678)), "2026-01-02T03:04:05Z");
    assert_eq!(utc(Timestamp(u64::MAX)), u64::MAX.to_string());
}

#[test]
fn colour_and_wide_characters_keep_columns_aligned() {
    let mut table = Table::new(&["A", "B"]);
    table.row([toned(Tone::Bad, "日本"), cell("x")]);
    table.row([cell("a"), cell("a long message")]);
    let opts = crate::view::Opts { color: true, ..super::fixtures::opts(0) };
    assert_eq!(
        table.render(&opts),
        "\u{1b}[2mA\u{1b}[0m     \u{1b}[2mB\u{1b}[0m\n\u{1b}[31m日本\u{1b}[0m  x\na     a long message\n"
    );
}
