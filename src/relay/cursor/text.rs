//! Encodes and parses the text of a cursor, which consists of base64url digits:
//!
//! ```text
//! c | entries - 1 (1 digit) | width (1) | timeline (8) | base (11) | each entry minus base (width digits)
//! ```
//!
//! For example, the entries `[1000, 1003]` are written as the base 1000, then 0 and 3.
//!
//! In a cluster, the low 16 bits of the base are the tag of the relay that made the cursor. The base can be any number
//! up to the lowest entry, so a relay that knows no tags reads the same entries.
//!
//! The text is not authenticated. A forged cursor yields at most the events of `from=all`, because the filter, grants
//! and ceiling come from the request.
//!
//! A cursor has up to 36 characters with two cores, and 470 with 64. It has at most 25 if the connection has one
//! subscription, whose filter or grants name one session, and any replay has ended.

use super::StreamCursor;
use super::numbers::{Entry, NO_TAG, TAG_MIN, TIMELINE_ID_BITS, TaggedId};

const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const DIGIT_BITS: usize = 6;
const FORMAT: u8 = b'c';
const TIMELINE_DIGITS: usize = TIMELINE_ID_BITS / DIGIT_BITS;
const BASE_DIGITS: usize = 11;
const HEAD_DIGITS: usize = 3 + TIMELINE_DIGITS + BASE_DIGITS;
/// Maximum digits per entry. An entry that is 2^42 or more above the lowest is lowered to fit, which repeats events but
/// never loses one.
const WIDTH_MAX: usize = 7;
/// The entries of a cursor are exact if they differ by less than this. A tag can lower the base by up to 2^16.
pub(crate) const SPREAD_MAX: u64 = (1 << (DIGIT_BITS * WIDTH_MAX)) - (1 << u16::BITS);

impl StreamCursor {
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let ([FORMAT, cores, width], rest) = text.split_first_chunk::<3>().map(|(head, rest)| (*head, rest))? else {
            return None;
        };
        let cores = read_number(&[cores])? as usize + 1;
        let width = read_number(&[width])? as usize;
        if !(1..=WIDTH_MAX).contains(&width) || text.len() != HEAD_DIGITS + cores * width {
            return None;
        }

        let (timeline, rest) = rest.split_at(TIMELINE_DIGITS);
        let (base, entries) = rest.split_at(BASE_DIGITS);
        let base = read_number(base)?;
        let entries = entries.chunks(width).map(|digits| base.checked_add(read_number(digits)?).map(Entry));
        let tag = if base as u16 >= TAG_MIN { base as u16 } else { NO_TAG };
        let timeline = TaggedId::untagged(read_number(timeline)?).with_tag(tag);
        Some(Self { timeline, entries: entries.collect::<Option<_>>()? })
    }

    /// Returns the cursor as it is sent to clients.
    pub(crate) fn text(&self) -> String {
        let mut text = Vec::new();
        encode_cursor(&mut text, self.timeline, self.entries.iter().copied());
        text.into_iter().map(char::from).collect()
    }
}

/// A cursor's text, whose entries can be replaced in place.
#[derive(Debug, Default)]
pub(super) struct CursorText {
    /// Empty if the cursor must be encoded again.
    digits: Vec<u8>,
    base: u64,
    width: usize,
}

impl CursorText {
    /// Makes the next [`CursorText::get_or_encode`] choose a new base and width.
    pub(super) fn discard(&mut self) {
        self.digits.clear();
    }

    /// Replaces the entry at `index`. Discards the text if the new entry does not fit.
    pub(super) fn set_entry(&mut self, index: usize, Entry(entry): Entry) {
        let above = entry.checked_sub(self.base).filter(|above| above >> (DIGIT_BITS * self.width) == 0);
        let start = HEAD_DIGITS + index * self.width;
        match above.zip(self.digits.get_mut(start..start + self.width)) {
            Some((above, digits)) => write_number(digits, above),
            None => self.discard(),
        }
    }

    /// Returns the text. If it was discarded, encodes `entries` first.
    pub(super) fn get_or_encode(
        &mut self,
        timeline: TaggedId,
        entries: impl ExactSizeIterator<Item = Entry> + Clone,
    ) -> &[u8] {
        if self.digits.is_empty() {
            (self.base, self.width) = encode_cursor(&mut self.digits, timeline, entries);
        }
        &self.digits
    }
}

/// Replaces `text` with a cursor. Returns the cursor's base and width.
fn encode_cursor(
    text: &mut Vec<u8>,
    timeline: TaggedId,
    entries: impl ExactSizeIterator<Item = Entry> + Clone,
) -> (u64, usize) {
    let entries = entries.map(|Entry(entry)| entry);
    let lowest = entries.clone().min().unwrap_or(0);
    let highest = entries.clone().max().unwrap_or(0);

    // A cursor that precedes all events stays untagged, so it remains valid if the tag is revoked.
    let tag = timeline.tag();
    let is_tagged = tag != NO_TAG && highest >= u64::from(tag);
    let base = if is_tagged { base_with_tag(lowest, tag) } else { lowest };

    let spread = highest - base;
    // The spare bit lets entries grow for a while before the cursor must be encoded again.
    let width = ((u64::BITS - spread.leading_zeros()) as usize / DIGIT_BITS + 1).clamp(2, WIDTH_MAX);

    text.clear();
    text.extend([FORMAT, DIGITS[entries.len().saturating_sub(1) % 64], DIGITS[width]]);
    text.resize(HEAD_DIGITS + entries.len() * width, 0);
    write_number(&mut text[3..3 + TIMELINE_DIGITS], timeline.id());
    write_number(&mut text[3 + TIMELINE_DIGITS..HEAD_DIGITS], base);
    for (digits, entry) in text[HEAD_DIGITS..].chunks_mut(width).zip(entries) {
        write_number(digits, entry.saturating_sub(base).min((1 << (DIGIT_BITS * width)) - 1));
    }
    (base, width)
}

/// Returns the highest base that does not exceed `lowest` and has `tag` as its low 16 bits.
///
/// With the tag `0x8000`, the entry `0x5_0003` gives the base `0x4_8000`.
fn base_with_tag(lowest: u64, tag: u16) -> u64 {
    let excess = (lowest as u16).wrapping_sub(tag);
    // An entry below the tag has no such base, and is raised to the tag. That skips nothing: a stream's first event is
    // above every tag.
    lowest.saturating_sub(excess.into()).max(tag.into())
}

fn read_number(digits: &[u8]) -> Option<u64> {
    digits.iter().try_fold(0_u64, |number, digit| {
        let value = match digit {
            b'A'..=b'Z' => digit - b'A',
            b'a'..=b'z' => digit - b'a' + 26,
            b'0'..=b'9' => digit - b'0' + 52,
            b'-' => 62,
            b'_' => 63,
            _ => return None,
        };
        number.checked_mul(64)?.checked_add(value.into())
    })
}

fn write_number(digits: &mut [u8], mut number: u64) {
    for digit in digits.iter_mut().rev() {
        *digit = DIGITS[(number % 64) as usize];
        number /= 64;
    }
}
