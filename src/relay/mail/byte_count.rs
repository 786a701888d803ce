//! Counts the bytes of messages that are on their way between threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The size of a queue that spans threads.
#[derive(Debug, Default)]
pub(crate) struct SharedByteCount(Arc<AtomicUsize>);

impl SharedByteCount {
    pub(crate) fn get(&self) -> usize {
        self.0.load(Ordering::Acquire)
    }

    /// Counts `bytes` until the result is dropped.
    pub(crate) fn add_until_dropped(&self, bytes: usize) -> ByteCharge {
        self.0.fetch_add(bytes, Ordering::AcqRel);
        ByteCharge(Arc::clone(&self.0), bytes)
    }
}

/// Bytes that count toward a queue's size for as long as this value lives.
#[derive(Debug)]
pub struct ByteCharge(Arc<AtomicUsize>, usize);

impl Drop for ByteCharge {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::AcqRel);
    }
}
