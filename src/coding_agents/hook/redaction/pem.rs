//! Finds the key material of PEM blocks.
//!
//! Anyone can write the marker lines around a command, so only the base64 text between them is masked. That text may be
//! quoted, escaped, indented, numbered or truncated.

use std::ops::Range;

use super::masked_parts::{MaskedParts, word_prefix_length};
use super::shell::ShellRole;

const DASHES: &str = "-----";
/// The least length of base64 text that is masked even if its line has other words.
const ENCODED_BYTES_MIN: usize = 16;

pub(super) fn mask_pem_blocks(parts: &mut MaskedParts<'_>) {
    let text = parts.text();
    let begins = text.match_indices("-----BEGIN ").map(|(start, word)| (start, word, true));
    let ends = text.match_indices("-----END ").map(|(start, word)| (start, word, false));
    let markers = begins.chain(ends).filter_map(|(start, word, is_begin)| {
        let label = start + word.len();
        let end = label + word_prefix_length(&text[label..], " ");
        text[end..].starts_with(DASHES).then_some((start..end + DASHES.len(), is_begin))
    });
    let mut markers: Vec<(Range<usize>, bool)> = markers.collect();
    markers.sort_by_key(|(marker, _)| marker.start);
    let mut previous: Option<(Range<usize>, bool)> = None;
    for next in markers.into_iter().map(Some).chain([None]) {
        let start = previous.as_ref().map_or(0, |(marker, _)| marker.end);
        let body = start..next.as_ref().map_or(text.len(), |(marker, _)| marker.start).max(start);
        let begin = previous.filter(|(_, is_begin)| *is_begin).map(|(marker, _)| marker);
        let end = next.clone().filter(|(_, is_begin)| !is_begin).map(|(marker, _)| marker);
        if begin.is_some() || end.is_some() {
            mask_block(parts, begin, body, end);
        }
        previous = next;
    }
}

fn mask_block(parts: &mut MaskedParts<'_>, begin: Option<Range<usize>>, body: Range<usize>, end: Option<Range<usize>>) {
    let text = parts.text();
    let mut lines = base64_runs(text, body.clone());
    if begin.is_none() {
        lines.reverse();
    }

    let mut pieces: Vec<Range<usize>> = Vec::new();
    for runs in lines {
        let count = pieces.len();
        for (index, run) in runs.iter().enumerate() {
            let word = &text[run.clone()];
            // In a block on one line, the short last run follows a long one.
            let is_last = index + 1 == runs.len() && pieces.len() > count && end.is_some();
            let is_alone = runs.len() == 1 && (begin.is_some() || pieces.is_empty());
            let may_be_program = !word.contains(|character: char| character.is_ascii_uppercase() || character == '=');
            let is_shown = may_be_program && parts.shell_role_at(run.start) != ShellRole::Quoted;
            if looks_like_base64(word) || ((is_alone || is_last) && !is_shown) {
                parts.set_may_hide_command_if(may_be_program || parts.shell_role_at(run.start) != ShellRole::Quoted);
                pieces.push(run.clone());
            }
        }

        // With one marker missing, the block ends at the first line that is neither key material nor a header.
        let is_header = text[runs[0].end..].starts_with([':', '-']) && pieces.is_empty() && begin.is_some();
        if pieces.len() == count && !is_header && (begin.is_none() || end.is_none()) {
            break;
        }
    }

    pieces.sort_by_key(|piece| piece.start);
    let is_blank = |gap: Range<usize>| {
        text[gap].replace("\\n", "").replace("\\r", "").trim_matches([' ', '\t', '\r', '\n', '\\']).is_empty()
    };
    // A marker is masked with the key material next to it.
    let begin = begin.filter(|marker| pieces.first().is_some_and(|first| is_blank(marker.end..first.start)));
    let end = end.filter(|marker| pieces.last().is_some_and(|last| is_blank(last.end..marker.start)));

    let mut pieces: Vec<Range<usize>> = begin.into_iter().chain(pieces).chain(end).collect();
    pieces.dedup_by(|next, kept| {
        let is_joined = is_blank(kept.end..next.start);
        if is_joined {
            kept.end = next.end;
        }
        is_joined
    });
    pieces.into_iter().for_each(|piece| parts.mask(piece));
}

/// Returns the runs of base64 characters of each line that has any. An escaped line break also ends a line. Runs
/// without a letter, such as line numbers, are left out.
fn base64_runs(text: &str, Range { start: mut at, end }: Range<usize>) -> Vec<Vec<Range<usize>>> {
    let mut lines = Vec::new();
    let mut runs = Vec::new();
    let bytes = &text.as_bytes()[..end];

    while at < end {
        let start = at;
        loop {
            match bytes[at..] {
                [b'\\', b'/', ..] => at += 2,
                [byte, ..] if byte.is_ascii_alphanumeric() || b"+/=".contains(&byte) => at += 1,
                _ => break,
            }
        }

        if bytes[start..at].iter().any(u8::is_ascii_alphabetic) {
            runs.push(start..at);
        }
        let is_escape = matches!(bytes[at..], [b'\\', b'n' | b'r', ..]);
        if (is_escape || bytes.get(at).is_none_or(|byte| *byte == b'\n')) && !runs.is_empty() {
            lines.push(std::mem::take(&mut runs));
        }
        at += if is_escape { 2 } else { 1 };
    }

    lines.extend(Some(runs).filter(|runs| !runs.is_empty()));
    lines
}

/// Returns whether a run has the share of capitals that base64 has, and that paths and identifiers lack.
fn looks_like_base64(run: &str) -> bool {
    run.len() >= ENCODED_BYTES_MIN && run.bytes().filter(u8::is_ascii_uppercase).count() * 6 >= run.len()
}
