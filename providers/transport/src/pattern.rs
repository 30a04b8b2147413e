//! Host patterns of `ssh_config` and `known_hosts`: the wildcards `*` and `?`, and `!` for exclusion.

/// Whether `text` matches `pattern`, where `*` is any run of characters and `?` is one.
pub(crate) fn matches(pattern: &str, text: &str) -> bool {
    let pattern = pattern.as_bytes();
    let text = text.as_bytes();

    let mut p = 0;
    let mut t = 0;
    // The backtracking point after the last `*`. Iterating instead of recursing avoids exponential time.
    let mut retry: Option<(usize, usize)> = None;
    while t < text.len() {
        match pattern.get(p) {
            Some(b'*') => {
                retry = Some((p, t));
                p += 1;
            }
            Some(&c) if c == b'?' || c == text[t] => {
                p += 1;
                t += 1;
            }
            _ => match retry {
                Some((star, from)) => {
                    retry = Some((star, from + 1));
                    p = star + 1;
                    t = from + 1;
                }
                None => return false,
            },
        }
    }

    pattern[p..].iter().all(|&c| c == b'*')
}

/// Whether `text` matches one of `patterns` and none of those that begin with `!`, ignoring ASCII case.
pub(crate) fn list_matches<'a>(patterns: impl IntoIterator<Item = &'a str>, text: &str) -> bool {
    let patterns: Vec<String> = patterns.into_iter().map(str::to_ascii_lowercase).collect();
    list_matches_case(patterns.iter().map(String::as_str), &text.to_ascii_lowercase())
}

/// Like [`list_matches`], but case-sensitive, as `Host` lines and user names are.
pub(crate) fn list_matches_case<'a>(patterns: impl IntoIterator<Item = &'a str>, text: &str) -> bool {
    let mut matched = false;
    for pattern in patterns {
        match pattern.strip_prefix('!') {
            Some(excluded) if matches(excluded, text) => return false,
            Some(_) => {}
            None => matched |= matches(pattern, text),
        }
    }
    matched
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_match_and_negated_patterns_exclude() {
        assert!(matches("*.example.org", "a.b.example.org"));
        assert!(matches("192.168.?.*", "192.168.7.22"));
        assert!(!matches("web?", "web"));
        assert!(matches("a*b*c", "aXbXbXc"));
        assert!(!matches("a*b*c", "aXbX"));
        assert!(list_matches(["*", "!db*"], "Web1"));
        assert!(!list_matches(["*", "!db*"], "db1"));
        assert!(!list_matches(["!db*"], "web"));
        let hostile = "*a".repeat(50);
        assert!(!matches(&hostile, &"a".repeat(49)));
    }
}
