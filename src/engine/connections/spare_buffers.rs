//! Reuses the buffers of finished requests, so that a small request allocates nothing.

use crate::limits::RECEIVE_BYTES_FREE;
use crate::wire::http1::response_value::Fields;

/// The most memory that a core keeps in empty body buffers. Further buffers are freed.
const BODY_BYTES_MAX: usize = 64 << 10;
/// The most header lists that a core keeps.
const LISTS_MAX: usize = 128;

/// One core's empty buffers.
#[derive(Debug, Default)]
pub(in crate::engine) struct SpareBuffers {
    bodies: Vec<Vec<u8>>,
    /// The total capacity of `bodies`.
    body_bytes: usize,
    lists: Vec<Fields>,
}

impl SpareBuffers {
    /// Returns an empty buffer, whose capacity is exempt from the receive budget.
    pub(in crate::engine) fn take_body(&mut self) -> Vec<u8> {
        let body = self.bodies.pop().unwrap_or_default();
        self.body_bytes -= body.capacity();
        body
    }

    pub(super) fn recycle_body(&mut self, mut body: Vec<u8>) {
        let bytes = body.capacity();
        if (1..=RECEIVE_BYTES_FREE).contains(&bytes) && self.body_bytes + bytes <= BODY_BYTES_MAX {
            body.clear();
            self.body_bytes += bytes;
            self.bodies.push(body);
        }
    }

    /// Returns an empty list of headers.
    pub(in crate::engine) fn take_headers(&mut self) -> Fields {
        self.lists.pop().unwrap_or_default()
    }

    pub(super) fn recycle_headers(&mut self, mut fields: Fields) {
        if self.lists.len() < LISTS_MAX {
            fields.clear();
            self.lists.push(fields);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spare_bodies_are_empty_and_within_the_limits() {
        let mut spare = SpareBuffers::default();
        for bytes in (0..100).rev().map(|kib| kib << 10) {
            spare.recycle_body(vec![1; bytes]);
        }
        let bodies: Vec<_> = std::iter::repeat_with(|| spare.take_body()).take(100).collect();
        assert!(bodies.iter().all(|body| body.is_empty() && body.capacity() <= RECEIVE_BYTES_FREE));
        assert_eq!(bodies.iter().map(Vec::capacity).sum::<usize>(), BODY_BYTES_MAX);
    }
}
