//! Shortens text from a peer, for logs and error messages.

const BYTES_MAX: usize = 200;

/// Truncates `text` to [`BYTES_MAX`] and marks the cut with an ellipsis. The caller must escape the result.
#[must_use]
pub(crate) fn excerpt(text: &str) -> String {
    let (beginning, rest) = text.split_at(text.floor_char_boundary(BYTES_MAX));
    if rest.is_empty() { beginning.to_owned() } else { format!("{beginning}…") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_is_truncated() {
        assert_eq!(excerpt("short"), "short");
        let long = excerpt(&"é".repeat(1000));
        assert_eq!(long.len(), BYTES_MAX + "…".len());
        assert!(long.ends_with("é…"));
    }
}
