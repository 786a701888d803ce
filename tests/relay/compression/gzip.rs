//! An SSE client that asks for gzip.

use std::collections::VecDeque;
use std::io::Write;

use flate2::write::GzDecoder;

use crate::support::{Http, request_bytes};

pub const GZIP: (&str, &str) = ("Accept-Encoding", "gzip");

/// An SSE stream with gzip.
pub struct GzipStream {
    pub http: Http,
    pub decoder: GzDecoder<Vec<u8>>,
    pub messages: VecDeque<String>,
    /// The bytes of the body so far, including chunk framing.
    pub wire_bytes: usize,
    pub plain_bytes: usize,
}

impl GzipStream {
    pub fn open(mut http: Http, target: &str) -> Self {
        http.send(request_bytes("GET", target, &[GZIP], b""));
        let head = http.read_response_head();
        assert_eq!((head.status, head.header("content-encoding")), (200, Some("gzip")), "{head:?}");
        assert!(head.fields.contains(&("vary".into(), "accept-encoding".into())), "{head:?}");
        let decoder = GzDecoder::new(Vec::new());
        let mut stream = Self { http, decoder, messages: VecDeque::new(), wire_bytes: 0, plain_bytes: 0 };
        assert_eq!(stream.next_message().as_deref(), Some(": open\n\n"));
        stream
    }

    /// Returns the next message. At the end of the body, verifies the gzip trailer and returns `None`.
    pub fn next_message(&mut self) -> Option<String> {
        while self.messages.is_empty() {
            let Some(chunk) = self.http.read_chunk() else {
                self.decoder.try_finish().expect("the CRC and the length match");
                assert!(self.decoder.get_ref().is_empty(), "the stream ends with a whole message");
                return None;
            };
            self.wire_bytes += format!("{:x}\r\n\r\n", chunk.len()).len() + chunk.len();
            let is_trailer = chunk.len() == 10 && chunk.starts_with(&[3, 0]);
            assert!(is_trailer || chunk.ends_with(&[0, 0, 0xff, 0xff]), "each piece ends with a sync flush");
            self.decoder.write_all(&chunk).unwrap();
            self.decoder.flush().unwrap();
            let text = self.decoder.get_mut();
            let end = memchr::memmem::rfind(text, b"\n\n").map_or(0, |at| at + 2);
            let whole = String::from_utf8(text.drain(..end).collect()).unwrap();
            self.plain_bytes += whole.len();
            self.messages.extend(whole.split_inclusive("\n\n").map(str::to_owned));
        }
        self.messages.pop_front()
    }

    /// Returns the next event or notice other than a cursor, or `None` at the end of the body.
    pub fn next_event(&mut self) -> Option<String> {
        std::iter::from_fn(|| self.next_message())
            .filter(|message| !message.contains("\nevent: cursor\n"))
            .find_map(|message| Some(message.split_once("data: ")?.1.trim_end().into()))
    }

    #[track_caller]
    pub fn expect_events(&mut self, events: &[String]) {
        for event in events {
            assert!(self.next_event().as_ref() == Some(event), "expected {event:.200}");
        }
    }
}
