//! Sorts node names naturally and abbreviates them to ranges, such as `agents-1..agents-48`.

use std::borrow::Borrow;

/// Splits a name into group and number, so that `agents-2` sorts before `agents-10`.
pub(crate) fn natural(name: &str) -> (&str, u64) {
    match name.rsplit_once('-') {
        Some((group, number)) => number.parse().map_or((name, 0), |number| (group, number)),
        None => (name, 0),
    }
}

/// Abbreviates consecutive names to ranges. Names beyond `max_ranges` ranges are only counted.
pub(crate) fn ranges<'a>(
    names: impl IntoIterator<Item = &'a (impl Borrow<str> + ?Sized + 'a)>,
    max_ranges: usize,
) -> String {
    let mut sorted: Vec<&str> = names.into_iter().map(Borrow::borrow).collect();
    sorted.sort_by_cached_key(|name| natural(name));
    sorted.dedup();

    let mut runs = sorted.chunk_by(|previous, name| {
        let (group, number) = natural(name);
        number > 0 && natural(previous) == (group, number - 1)
    });

    let parts = runs.by_ref().take(max_ranges).map(|run| match run {
        [first, _, .., last] => format!("{first}..{last}"),
        _ => run.join(", "),
    });
    let mut parts: Vec<String> = parts.collect();
    let rest: usize = runs.map(<[_]>::len).sum();
    if rest > 0 {
        parts.push(format!("and {rest} more"));
    }
    parts.join(", ")
}
