//! JSON text with comments, which can be edited without losing any of them.

use std::ops::Range;

use jsonc_parser::tokens::Token;
use jsonc_parser::{Scanner, ScannerOptions};

pub(super) struct CommentedJson {
    text: String,
    /// The text with spaces in place of its comments, so that each value has the same offset in both.
    plain: String,
    comments: Vec<Range<usize>>,
}

impl CommentedJson {
    /// Finds the comments up to the first invalid token, which the reader of [`Self::without_comments`] reports.
    pub(super) fn new(text: String) -> Self {
        let mut plain = String::new();
        let mut comments = Vec::new();
        let mut scanner = Scanner::new(&text, &ScannerOptions::default());
        while let Ok(Some(token)) = scanner.scan() {
            if matches!(token, Token::CommentLine(_) | Token::CommentBlock(_)) {
                let comment = scanner.token_start()..scanner.token_end();
                plain += &text[plain.len()..comment.start];
                plain += &" ".repeat(comment.len());
                comments.push(comment);
            }
        }
        plain += &text[plain.len()..];
        Self { text, plain, comments }
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    pub(super) fn without_comments(&self) -> &str {
        &self.plain
    }

    pub(super) fn has_comments(&self) -> bool {
        !self.comments.is_empty()
    }

    pub(super) fn line_ending(&self) -> &'static str {
        if self.text.contains("\r\n") { "\r\n" } else { "\n" }
    }

    fn comments_in(&self, range: Range<usize>) -> impl Iterator<Item = &Range<usize>> {
        self.comments.iter().filter(move |comment| range.contains(&comment.start))
    }

    /// Returns the end of the last comment in `range`, or else the range's start.
    pub(super) fn end_of_last_comment(&self, range: Range<usize>) -> usize {
        self.comments_in(range.clone()).last().map_or(range.start, |comment| comment.end)
    }

    /// Replaces `range` with its comments, followed by `replacement`.
    pub(super) fn replace_keeping_comments(&mut self, range: Range<usize>, replacement: &str) {
        let mut edited = self.text[..range.start].to_owned();
        let rest = format!("{replacement}{}", &self.text[range.end..]);
        let mut comments = self.comments_in(range.clone()).peekable();
        let mut is_in_line_comment = false;
        while let Some(comment) = comments.next() {
            let indented = &self.text[self.text[..comment.start].trim_end().len().max(range.start)..comment.end];
            if is_in_line_comment && !indented.starts_with(['\r', '\n']) {
                edited += self.line_ending();
            }
            edited += indented;
            is_in_line_comment = self.text[comment.clone()].starts_with("//");
            if is_in_line_comment && comments.peek().is_none() && !rest.starts_with(['\r', '\n']) {
                edited += self.line_ending();
            }
        }
        drop(comments);
        *self = Self::new(edited + &rest);
    }
}
