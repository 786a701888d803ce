//! Message templates for devices. Messages differ only in an id and in one member that the relay adds or removes, so a
//! receiver can verify every other byte.

use crate::load::decode::websocket::push_masked_text_frame;

/// Digits in an encoded id.
const DIGITS: usize = 16;
/// Added to every id to give it `DIGITS` digits.
const BASE: u64 = 1_000_000_000_000_000;
/// Ids reserved per device.
const EACH: u64 = 1_000_000_000;

/// A message's id: its sender and the sender's message count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MessageId {
    pub(super) device: usize,
    pub(super) count: u64,
}

#[derive(Debug)]
pub(super) struct MessageTemplate {
    bytes: Vec<u8>,
    /// The offset of the id.
    number_at: usize,
    /// The offset of the optional member.
    member_at: usize,
    message: Vec<u8>,
}

impl MessageTemplate {
    /// Creates a template. In `pattern`, `#` is the id, `@` the optional member and `*` the padding up to `size` bytes.
    pub(super) fn new(pattern: &str, size: usize) -> Self {
        let bare = pattern.replace(['#', '@', '*'], "");
        let padding = "x".repeat(size.saturating_sub(bare.len() + DIGITS));
        let text = pattern.replace('*', &padding);
        let number_at = text.replace('@', "").find('#').unwrap_or_default();
        let text = text.replace('#', &"0".repeat(DIGITS));
        let member_at = text.find('@').unwrap_or_default();
        Self { bytes: text.replace('@', "").into_bytes(), number_at, member_at, message: Vec::new() }
    }

    /// Appends a WebSocket frame with this id and optional member.
    pub(super) fn push_frame(&mut self, out: &mut Vec<u8>, number: MessageId, member: &[u8]) {
        let digits = (BASE + number.device as u64 * EACH + number.count).to_string();
        let (before, after) = self.bytes.split_at(self.member_at);
        self.message.clear();
        self.message.extend([before, member, after].concat());
        let shift = if self.number_at < self.member_at { 0 } else { member.len() };
        if let Some(index) = self.message.get_mut(self.number_at + shift..self.number_at + shift + DIGITS) {
            index.copy_from_slice(digits.as_bytes());
        }
        push_masked_text_frame(out, &self.message);
    }

    /// Returns a message's id and optional member, or `None` if it does not match the template.
    pub(super) fn extract_fields_if_matching<'a>(&self, received: &'a [u8]) -> Option<(MessageId, &'a [u8])> {
        let more = received.len().checked_sub(self.bytes.len())?;
        let (before, rest) = received.split_at_checked(self.member_at)?;
        let (member, after) = rest.split_at_checked(more)?;
        let (own_before, own_after) = self.bytes.split_at(self.member_at);
        let (with_number, own, at, other, own_other) = if self.number_at < self.member_at {
            (before, own_before, self.number_at, after, own_after)
        } else {
            (after, own_after, self.number_at - self.member_at, before, own_before)
        };
        let digits = with_number.get(at..at + DIGITS)?;
        let is_same = other == own_other
            && with_number.get(..at) == own.get(..at)
            && with_number.get(at + DIGITS..) == own.get(at + DIGITS..);
        let number = std::str::from_utf8(digits).ok()?.parse::<u64>().ok()?.checked_sub(BASE)?;
        is_same.then_some((MessageId { device: (number / EACH) as usize, count: number % EACH }, member))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_verifies_every_byte_except_the_id_and_optional_member() {
        for pattern in [r##"{"id":"#",@"pad":"*"}"##, r##"{"pad":"*",@"id":"#"}"##] {
            let mut text = MessageTemplate::new(pattern, 60);
            let number = MessageId { device: 41, count: 7 };
            let mut message = |member: &[u8]| {
                let mut out = Vec::new();
                text.push_frame(&mut out, number, member);
                text.message.clone()
            };
            let plain = message(b"");
            let with_more = message(b"\"a\":1,");
            assert_eq!((plain.len(), with_more.len()), (60, 66), "{pattern}");
            assert_eq!(text.extract_fields_if_matching(&plain), Some((number, &b""[..])), "{pattern}");
            assert_eq!(text.extract_fields_if_matching(&with_more), Some((number, &b"\"a\":1,"[..])), "{pattern}");
            for index in 0..plain.len() {
                let mut damaged = plain.clone();
                damaged[index] ^= 1;
                assert_ne!(text.extract_fields_if_matching(&damaged), Some((number, &b""[..])), "{index}");
            }
            assert_eq!(text.extract_fields_if_matching(&plain[1..]), None);
        }
    }
}
