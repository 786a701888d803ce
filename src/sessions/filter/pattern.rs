//! Patterns of event types, by dotted segments: `*` is one segment, a trailing `.*` one or more, a lone `*` everything
//! (protocol §4).

/// Checks that no segment is empty and that `*` occurs only as a whole segment.
pub(super) fn is_valid(pattern: &str) -> bool {
    pattern.split('.').all(|segment| segment == "*" || !(segment.is_empty() || segment.contains('*')))
}

pub(super) fn matches_type(pattern: &str, kind: &str) -> bool {
    if pattern == "*" {
        return true;
    }
    let head = pattern.strip_suffix(".*");
    let mut segments = kind.split('.');
    let mut wanted = head.unwrap_or(pattern).split('.');
    wanted.all(|wanted| segments.next().is_some_and(|segment| wanted == "*" || wanted == segment))
        && segments.next().is_some() == head.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn star_matches_one_segment_or_all_trailing_ones() {
        for (pattern, covered, others) in [
            ("*", &["a", "a.b", "a.b.c"][..], &[][..]),
            ("a.b", &["a.b"], &["a", "a.c", "a.b.c", "b.a.b"]),
            ("a.*", &["a.b", "a.b.c"], &["a", "ab.c", "b.a"]),
            ("*.b", &["a.b"], &["b", "a.c", "a.a.b", "a.b.b"]),
            ("a.*.c", &["a.b.c"], &["a.c", "a.b.b.c", "a.b.c.c"]),
            ("*.*", &["a.b", "a.b.c"], &["a"]),
            ("a.*.*", &["a.b.c", "a.b.c.d"], &["a.b", "a"]),
        ] {
            assert!(is_valid(pattern));
            assert!(covered.iter().all(|kind| matches_type(pattern, kind)), "{pattern}");
            assert!(!others.iter().any(|kind| matches_type(pattern, kind)), "{pattern}");
        }
    }

    #[test]
    fn partial_star_and_empty_segment_are_invalid() {
        for pattern in ["task.**", "**", "ta*k", "task*", "*task.a", "", ".", "task.", ".*", "a..b"] {
            assert!(!is_valid(pattern), "{pattern}");
        }
    }
}
