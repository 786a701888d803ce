//! Splits an SSE stream into messages.

use std::io::{self, ErrorKind, Read};

use memchr::memchr;

/// The largest message that commands accept, far above a relay's default limit.
pub(crate) const MESSAGE_BYTES_MAX: usize = 256 << 20;

const READ_BYTES: usize = 256 << 10;

/// A buffered reader of SSE messages.
#[derive(Debug)]
pub(crate) struct SseReader<R> {
    body: R,
    bytes: Vec<u8>,
    /// Where the next message begins.
    begin: usize,
    /// Where the search for the message's end continues.
    scanned: usize,
}

impl<R: Read> SseReader<R> {
    pub(crate) fn new(body: R) -> Self {
        Self { body, bytes: Vec::new(), begin: 0, scanned: 0 }
    }

    /// Returns the next complete message in the buffer, including its final blank line.
    ///
    /// In a stream with cursors, no blank line follows a heartbeat. The heartbeat's line is therefore a message of its
    /// own, and so is the blank line that follows it in other streams.
    pub(crate) fn next_message(&mut self) -> Option<&[u8]> {
        let unread = &self.bytes[self.begin..];
        if let Some(line) = [&b": ping\n"[..], b"\n"].into_iter().find(|line| unread.starts_with(line)) {
            self.begin += line.len();
            self.scanned = self.begin;
            return Some(line);
        }
        loop {
            let Some(offset) = memchr(b'\n', &self.bytes[self.scanned..]) else {
                self.scanned = self.bytes.len();
                return None;
            };
            let end = self.scanned + offset + 1;
            let rest = &self.bytes[end..];
            let blank = match rest {
                [b'\n', ..] => 1,
                [b'\r', b'\n', ..] => 2,
                // More input is needed to decide whether a blank line follows.
                [] | [b'\r'] => return None,
                _ => {
                    self.scanned = end;
                    continue;
                }
            };
            let message = self.begin..end + blank;
            self.begin = message.end;
            self.scanned = message.end;
            return Some(&self.bytes[message]);
        }
    }

    /// Blocks until more input arrives. Returns false at the end of the stream. Fails with `FileTooLarge` if a message
    /// exceeds [`MESSAGE_BYTES_MAX`].
    pub(crate) fn fill_buffer(&mut self) -> io::Result<bool> {
        self.bytes.drain(..self.begin);
        self.scanned -= self.begin;
        self.begin = 0;
        let held = self.bytes.len();
        if held > MESSAGE_BYTES_MAX {
            return Err(io::Error::new(
                ErrorKind::FileTooLarge,
                format!("the relay sent an event larger than this command's limit of {} MiB", MESSAGE_BYTES_MAX >> 20),
            ));
        }
        self.bytes.resize(held + READ_BYTES, 0);
        let read = self.body.read(&mut self.bytes[held..]);
        self.bytes.truncate(held + *read.as_ref().unwrap_or(&0));
        Ok(read? > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Limits the bytes per read.
    struct ShortReader<'a>(&'a [u8], usize);

    impl Read for ShortReader<'_> {
        fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
            let bytes = self.1.min(self.0.len());
            self.0.read(&mut out[..bytes])
        }
    }

    #[test]
    fn messages_are_whole_however_they_arrive() {
        let whole = b": open\n\n: ping\n: ping\nid: s:0:1\ndata: {}\n\n: ping\n\ndata: 1\r\ndata: 2\r\n\r\n: cut";
        for at_once in 1..=whole.len() {
            let mut feed = SseReader::new(ShortReader(whole, at_once));
            let mut found = Vec::new();
            while feed.fill_buffer().unwrap() {
                while let Some(message) = feed.next_message() {
                    found.push(String::from_utf8(message.to_vec()).unwrap());
                }
            }
            let [ping, event] = [": ping\n", "id: s:0:1\ndata: {}\n\n"];
            assert_eq!(found, [": open\n\n", ping, ping, event, ping, "\n", "data: 1\r\ndata: 2\r\n\r\n"], "{at_once}");
        }
    }
}
