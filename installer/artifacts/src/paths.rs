//! Paths inside a bundle. They are relative to the bundle root and have no leading slash, `.` or `..`. The
//! root is the empty string.

/// The longest path in bytes. It leaves room for the node's store directory within Linux's `PATH_MAX`.
const MAX_PATH: usize = 1024;
/// The longest path component in bytes, which is Linux's `NAME_MAX`.
const MAX_NAME: usize = 255;

/// Checks that a node can create `path`, or a link to it.
fn check_representable(path: &str) -> Result<(), &'static str> {
    if path.contains('\0') {
        return Err("contains a NUL byte");
    }
    if path.len() > MAX_PATH || path.split('/').any(|part| part.len() > MAX_NAME) {
        return Err("has a name or a target that is too long");
    }
    Ok(())
}

/// Normalizes a tar entry's name and strips `strip` leading components; `None` if nothing is left. `Err` is
/// the rule that the name violates.
pub(crate) fn normalize_entry_path(name: &[u8], strip: u32) -> Result<Option<String>, &'static str> {
    let name = std::str::from_utf8(name).map_err(|_| "is not UTF-8")?;
    if name.starts_with('/') {
        return Err("is an absolute path");
    }
    check_representable(name)?;
    let parts: Vec<&str> = name.split('/').filter(|part| !part.is_empty() && *part != ".").collect();
    if parts.contains(&"..") {
        return Err("contains `..`");
    }
    let strip = usize::try_from(strip).unwrap_or(usize::MAX);
    Ok((parts.len() > strip).then(|| parts[strip..].join("/")))
}

/// Maps `bin`, `lib` and similar directories into `usr`, because they are symlinks into `/usr` on every node.
pub(crate) fn merged_usr(path: &str) -> String {
    let first = path.split('/').next().unwrap_or(path);
    if ["bin", "sbin", "lib", "lib32", "lib64", "libx32"].contains(&first) {
        format!("usr/{path}")
    } else {
        path.to_owned()
    }
}

/// Resolves the target of a symlink at `path`. An absolute target starts at the bundle root, and a relative
/// one must not escape the root.
pub(crate) fn destination(path: &str, target: &str) -> Result<String, &'static str> {
    check_representable(target)?;
    let mut parts: Vec<&str> = if target.starts_with('/') {
        Vec::new()
    } else {
        parent(path).split('/').filter(|part| !part.is_empty()).collect()
    };
    for part in target.split('/').filter(|part| !part.is_empty() && *part != ".") {
        if part != ".." {
            parts.push(part);
        } else if parts.pop().is_none() && !target.starts_with('/') {
            return Err("points outside the bundle");
        }
    }
    Ok(parts.join("/"))
}

/// The relative target for a symlink at `path` that points to `destination`.
pub(crate) fn relative(path: &str, destination: &str) -> String {
    let split = |text| str::split(text, '/').filter(|part| !part.is_empty()).collect::<Vec<&str>>();
    let from = split(parent(path));
    let to = split(destination);
    let shared = from.iter().zip(&to).take_while(|(one, other)| one == other).count();
    let up = from[shared..].iter().map(|_| "..");
    let parts: Vec<&str> = up.chain(to[shared..].iter().copied()).collect();
    if parts.is_empty() { ".".to_owned() } else { parts.join("/") }
}

/// The parent directory of `path`; the empty string for a top-level entry.
pub(crate) fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

/// The ancestor directories of `path`, nearest first, without the root.
pub(crate) fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(parent(path)), |path| Some(parent(path))).take_while(|path| !path.is_empty())
}

/// Whether `path` or one of its ancestors matches `pattern`. A `*` matches any text within one path
/// component.
pub(crate) fn matches_prefix(pattern: &str, path: &str) -> bool {
    let mut parts = path.split('/');
    let mut pattern_parts = pattern.split('/').filter(|part| !part.is_empty());
    pattern_parts.all(|pattern_part| parts.next().is_some_and(|part| glob_matches(pattern_part, part)))
}

fn glob_matches(pattern: &str, text: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('*') else { return pattern == text };
    let Some(mut text) = text.strip_prefix(head) else { return false };
    let mut pieces: Vec<&str> = rest.split('*').collect();
    let tail = pieces.pop().unwrap_or("");
    for piece in pieces {
        let Some(at) = text.find(piece) else { return false };
        text = &text[at + piece.len()..];
    }
    text.ends_with(tail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_paths_are_normalized_or_rejected() {
        assert_eq!(normalize_entry_path(b"./usr//bin/./x", 0), Ok(Some("usr/bin/x".to_owned())));
        assert_eq!(normalize_entry_path(b"./", 0), Ok(None));
        assert_eq!(normalize_entry_path(b"top/bin/x", 1), Ok(Some("bin/x".to_owned())));
        assert_eq!(normalize_entry_path(b"top/", 1), Ok(None));
        for hostile in [&b"/etc/passwd"[..], b"../x", b"a/../../x", b"a/..", b"\xff"] {
            assert!(normalize_entry_path(hostile, 0).is_err(), "{hostile:?}");
        }
    }

    #[test]
    fn symlinks_resolve_inside_the_bundle() {
        assert_eq!(destination("usr/lib/a", "b"), Ok("usr/lib/b".to_owned()));
        assert_eq!(destination("usr/lib/a", "../../etc/b"), Ok("etc/b".to_owned()));
        assert_eq!(destination("usr/lib/a", "/etc/b"), Ok("etc/b".to_owned()));
        assert_eq!(destination("a", "/../../b"), Ok("b".to_owned()));
        assert!(destination("usr/a", "../../etc/shadow").is_err());
        assert_eq!(relative("usr/lib/a", "usr/lib/b"), "b");
        assert_eq!(relative("usr/lib/x/a", "usr/share/b"), "../../share/b");
        assert_eq!(relative("usr/lib/a", "usr/lib"), ".");
        assert_eq!(relative("a", "etc/b"), "etc/b");
    }

    #[test]
    fn names_and_targets_that_a_node_cannot_create_are_rejected() {
        for hostile in ["x".repeat(MAX_NAME + 1), "x/".repeat(MAX_PATH), "a\0b".to_owned()] {
            assert!(normalize_entry_path(hostile.as_bytes(), 0).is_err(), "{hostile}");
            assert!(destination("link", &hostile).is_err(), "{hostile}");
        }
    }

    #[test]
    fn bin_and_lib_are_merged_into_usr() {
        assert_eq!(merged_usr("lib/x86_64-linux-gnu/libz.so.1"), "usr/lib/x86_64-linux-gnu/libz.so.1");
        assert_eq!(merged_usr("bin"), "usr/bin");
        assert_eq!(merged_usr("library/x"), "library/x");
    }

    #[test]
    fn patterns_match_whole_path_components() {
        assert!(matches_prefix("usr/bin", "usr/bin/x"));
        assert!(matches_prefix("/usr/bin/", "usr/bin"));
        assert!(!matches_prefix("usr/bin", "usr/binary"));
        assert!(!matches_prefix("usr/bin/x", "usr/bin"));
        assert!(matches_prefix("usr/lib/*/libz.so*", "usr/lib/x86_64-linux-gnu/libz.so.1.2"));
        assert!(!matches_prefix("usr/*", "usr"));
        assert!(matches_prefix("*a*b", "xaxxb/y"));
        assert!(!matches_prefix("a*a", "a"));
    }
}
