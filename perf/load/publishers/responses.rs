//! Decodes the pipelined HTTP responses to a publisher's requests.

use crate::load::decode::ProtocolError;
use crate::load::decode::http::{BodyDecoder, HeadReader, ResponseHead};

/// The part of an error response that is kept.
const TEXT_BYTES_MAX: usize = 1024;
/// Some servers announce with this status that they close an idle connection.
const REQUEST_TIMEOUT: u16 = 408;

/// The responses in some input.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ResponseSummary {
    pub(super) accepted: usize,
    /// The status and text of the first error response.
    pub(super) refused: Option<(u16, String)>,
    /// Whether the server will answer no further request on this connection.
    pub(super) is_closing: bool,
}

#[derive(Debug, Default)]
pub(super) struct HttpResponseDecoder {
    head: HeadReader,
    response: Option<PartialResponse>,
}

#[derive(Debug)]
struct PartialResponse {
    head: ResponseHead,
    body: BodyDecoder,
    /// The first byte of the body that is not whitespace.
    first_byte: Option<u8>,
    text: Vec<u8>,
}

impl HttpResponseDecoder {
    /// Adds the responses that `input` completes to `answers`.
    pub(super) fn feed(&mut self, mut input: &[u8], answers: &mut ResponseSummary) -> Result<(), ProtocolError> {
        while !input.is_empty() && !answers.is_closing {
            if self.response.is_none() {
                let Some((head, after)) = self.head.feed(input)? else { break };
                input = after;
                let body = head.body_decoder()?;
                self.response = Some(PartialResponse { head, body, first_byte: None, text: Vec::new() });
            }

            let Some(PartialResponse { head, body, first_byte, text }) = &mut self.response else { break };
            let status = head.status;
            let is_accepted = (200..300).contains(&status);
            while !input.is_empty() && !body.is_done() {
                let piece = body.next_content(&mut input)?;
                *first_byte = first_byte.or_else(|| piece.trim_ascii_start().first().copied());
                if !is_accepted && text.len() < TEXT_BYTES_MAX {
                    text.extend_from_slice(piece);
                }
            }

            // A proxy's error page may have no length, and then ends with the connection.
            if body.is_done() || matches!(body, BodyDecoder::UntilClose) {
                let is_last = head.header("connection").is_some_and(|value| value.eq_ignore_ascii_case("close"));
                answers.is_closing = is_last || status == REQUEST_TIMEOUT;
                if is_accepted {
                    head.check_not_intercepted(first_byte.as_slice())?;
                    answers.accepted += 1;
                } else if status != REQUEST_TIMEOUT {
                    answers.refused.get_or_insert_with(|| (status, String::from_utf8_lossy(text).trim().to_owned()));
                }
                self.response = None;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACCEPTED: &str = "HTTP/1.1 202 Accepted\r\nContent-Length: 14\r\n\r\n{\"accepted\":1}";

    fn assert_response_summary(responses: &[&str], expected: &ResponseSummary) {
        let input = responses.concat().into_bytes();
        for piece in 1..=input.len() {
            let mut responses = HttpResponseDecoder::default();
            let mut answers = ResponseSummary::default();
            for chunk in input.chunks(piece) {
                responses.feed(chunk, &mut answers).unwrap();
            }
            assert_eq!(&answers, expected, "pieces of {piece}");
        }
    }

    #[test]
    fn responses_are_counted_at_any_split_and_the_first_error_is_kept() {
        let refused = "HTTP/1.1 400 Bad Request\r\nContent-Length: 5\r\n\r\nwrong";
        let empty = "HTTP/1.1 204 No Content\r\n\r\n";
        let expected = ResponseSummary { accepted: 3, refused: Some((400, "wrong".to_owned())), is_closing: false };
        assert_response_summary(&[ACCEPTED, empty, refused, ACCEPTED], &expected);
    }

    #[test]
    fn a_firewalls_challenge_or_a_page_is_not_accepted() {
        for (header, body, is_accepted) in [
            ("X-Amzn-Waf-Action: challenge", "", false),
            ("Content-Type: Text/HTML; charset=utf-8", "Sign in", false),
            ("Server: proxy", "\n<!doctype html>", false),
            ("Content-Type: text/html", " {\"accepted\":1}", true),
            ("Content-Type: text/html", "", true),
            ("Content-Type: text/plain", "queued messages: 1", true),
        ] {
            let response = format!("HTTP/1.1 202 Accepted\r\n{header}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            for piece in 1..=response.len() {
                let (mut responses, mut answers) = (HttpResponseDecoder::default(), ResponseSummary::default());
                let fed = response.as_bytes().chunks(piece).try_for_each(|chunk| responses.feed(chunk, &mut answers));
                assert_eq!((fed.is_ok(), answers.accepted), (is_accepted, is_accepted.into()), "{response}");
            }
        }
    }

    #[test]
    fn a_last_response_or_an_idle_timeout_closes_the_connection() {
        let last = "HTTP/1.1 202 Accepted\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
        assert_response_summary(&[ACCEPTED, last], &ResponseSummary { accepted: 2, refused: None, is_closing: true });
        let timeout = "HTTP/1.1 408 Request Time-out\r\nContent-Length: 4\r\n\r\nidle";
        assert_response_summary(
            &[ACCEPTED, timeout],
            &ResponseSummary { accepted: 1, refused: None, is_closing: true },
        );
    }
}
