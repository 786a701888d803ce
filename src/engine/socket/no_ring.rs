//! Replaces `ring.rs` on systems that have no io_uring.

use std::io;
use std::os::fd::RawFd;

pub(crate) use NoRing as SendRing;

/// A ring that cannot be created.
#[derive(Debug)]
pub(crate) struct NoRing(std::convert::Infallible);

impl NoRing {
    pub(crate) fn new() -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn enable(self) -> io::Result<Self> {
        match self.0 {}
    }

    pub(crate) fn send_all(&mut self, _: &[(RawFd, &[u8])], _: &mut Vec<i32>) {
        match self.0 {}
    }
}
