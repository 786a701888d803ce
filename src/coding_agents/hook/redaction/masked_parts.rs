//! Collects the parts of a text that the rules want masked.

use std::ops::Range;

use super::shell::{ShellRole, ShellSyntax};

pub(in crate::coding_agents::hook) const SECRET: &str = "[REDACTED:secret]";

/// How far a rule looks around a match for context, in bytes. The limit bounds the cost of a match in a long line.
const CONTEXT_BYTES_MAX: usize = 256;

/// A text and its masks. Every rule reads the original text, so no rule can keep another from matching.
pub(super) struct MaskedParts<'a> {
    text: &'a str,
    shell: Option<ShellSyntax<'a>>,
    masks: Vec<(Range<usize>, &'static str)>,
    is_doubtful: bool,
}

impl<'a> MaskedParts<'a> {
    pub(super) fn new(text: &'a str, is_command: bool) -> Self {
        Self { text, shell: is_command.then(|| ShellSyntax::parse(text)), masks: Vec::new(), is_doubtful: false }
    }

    pub(super) fn text(&self) -> &'a str {
        self.text
    }

    pub(super) fn shell_syntax(&self) -> Option<&ShellSyntax<'a>> {
        self.shell.as_ref()
    }

    /// Returns the role of a byte. In a text that is not a command, every byte counts as quoted.
    pub(super) fn shell_role_at(&self, at: usize) -> ShellRole {
        self.shell_syntax().map_or(ShellRole::Quoted, |shell| shell.role_at(at))
    }

    pub(super) fn range_has_shell_role(&self, mut range: Range<usize>, role: ShellRole) -> bool {
        range.any(|at| self.shell_role_at(at) == role)
    }

    /// Returns the end of the line that precedes `at`.
    pub(super) fn line_before(&self, at: usize) -> &'a str {
        let before = &self.text[self.text.ceil_char_boundary(at.saturating_sub(CONTEXT_BYTES_MAX))..at];
        before.rfind('\n').map_or(before, |newline| &before[newline + 1..])
    }

    /// Returns the start of the line that follows `at`.
    pub(super) fn line_after(&self, at: usize) -> &'a str {
        let after = &self.text[at..self.text.floor_char_boundary(at + CONTEXT_BYTES_MAX)];
        memchr::memchr2(b'\r', b'\n', after.as_bytes()).map_or(after, |newline| &after[..newline])
    }

    /// Masks a secret.
    pub(super) fn mask(&mut self, range: Range<usize>) {
        self.mask_with_replacement(range, SECRET);
    }

    pub(super) fn mask_with_replacement(&mut self, range: Range<usize>, replacement: &'static str) {
        if !range.is_empty() {
            self.is_doubtful |= self.range_has_shell_role(range.clone(), ShellRole::Program);
            self.masks.push((range, replacement));
        }
    }

    /// Notes that a mask may cover a program or its target, if `is_doubtful`.
    pub(super) fn set_may_hide_command_if(&mut self, is_doubtful: bool) {
        self.is_doubtful |= is_doubtful;
    }

    /// Returns whether a mask may cover a program or its target.
    pub(super) fn may_hide_command(&self) -> bool {
        self.is_doubtful
            || (!self.masks.is_empty() && self.shell_syntax().is_some_and(ShellSyntax::executes_data_as_code))
    }

    /// Returns the masks so far in order, with those that touch or overlap joined.
    pub(super) fn merged_masks(&self) -> Vec<(Range<usize>, &'static str)> {
        let mut masks = self.masks.clone();
        masks.sort_by_key(|(range, _)| range.start);
        masks.dedup_by(|(next, _), (kept, _)| {
            let touches = next.start <= kept.end;
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
        masks
    }

    /// Returns the first `length` bytes of the text with the masks applied, and the text under each of those masks.
    pub(super) fn apply_masks(&self, length: usize) -> (String, Vec<String>) {
        let length = self.text.floor_char_boundary(length);
        let mut masked = String::with_capacity(length);
        let mut hidden = Vec::new();
        let mut copied = 0;
        for (range, replacement) in self.merged_masks().into_iter().take_while(|(range, _)| range.start < length) {
            masked.extend([&self.text[copied..range.start], replacement]);
            copied = range.end;
            hidden.push(self.text[range].to_owned());
        }
        (masked + &self.text[copied.min(length)..length], hidden)
    }
}

/// Returns the mask among the [joined](MaskedParts::merged_masks) `masks` that covers the byte `at`.
pub(super) fn find_mask_at(masks: &[(Range<usize>, &str)], at: usize) -> Option<Range<usize>> {
    let (range, _) = masks.get(masks.partition_point(|(range, _)| range.end <= at))?;
    range.contains(&at).then(|| range.clone())
}

/// Returns the length of the start of `text` that has only ASCII letters, digits and the characters in `others`.
pub(super) fn word_prefix_length(text: &str, others: &str) -> usize {
    text.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || others.as_bytes().contains(byte)).count()
}

/// Returns whether a shell could read more than one plain word in `text`.
pub(super) fn has_shell_syntax(text: &str) -> bool {
    text.contains([' ', '\t', '\n', ';', '|', '&', '`', '<', '>', '(', '$', '}']) || text.contains("../")
}
