//! Sends to many sockets with one io_uring submission.
//!
//! # Safety argument
//!
//! The kernel reads a send's buffer at some time between its submission and its completion, which the compiler cannot
//! see. [`SendRing::send_all`] borrows every buffer and does not return, or unwind, before it has collected one
//! completion per send. If submitting or waiting fails permanently, the process aborts. The ring is private and is
//! empty between calls, so no pointer outlives the borrow. The kernel never writes to the buffers.
//!
//! `MSG_DONTWAIT` makes a send to a full socket complete with `EAGAIN`, so collecting never waits for a peer.

#![allow(unsafe_code, reason = "io_uring takes raw pointers; see the safety argument")]

use std::fmt;
use std::io::{self, ErrorKind, Write as _};
use std::os::fd::RawFd;

use io_uring::types::Fd;
use io_uring::{IoUring, opcode};

/// The maximum number of sends per submission.
const SENDS_MAX: usize = 256;
/// `MSG_DONTWAIT | MSG_NOSIGNAL`, which have these values on every Linux architecture.
const SEND_FLAGS: i32 = 0x40 | 0x4000;

/// An io_uring that is used only for sends.
pub(crate) struct SendRing(IoUring);

impl SendRing {
    /// Creates a ring, which must be [enabled](Self::enable) before use.
    pub(crate) fn new() -> io::Result<Self> {
        let mut builder = IoUring::builder();
        builder.setup_single_issuer().setup_defer_taskrun().setup_submit_all().setup_r_disabled();
        builder.build(SENDS_MAX as u32).map(Self)
    }

    /// Binds the ring to the calling thread, and checks that submitting is permitted.
    pub(crate) fn enable(self) -> io::Result<Self> {
        self.0.submitter().register_enable_rings()?;
        self.0.submit()?;
        Ok(self)
    }

    /// Sends each buffer to its socket. `results` gets, in the same order, the number of bytes taken or the negated
    /// error number.
    pub(crate) fn send_all(&mut self, sends: &[(RawFd, &[u8])], results: &mut Vec<i32>) {
        results.clear();
        results.resize(sends.len(), 0);

        for (sends, results) in sends.chunks(SENDS_MAX).zip(results.chunks_mut(SENDS_MAX)) {
            let mut queue = self.0.submission();
            let mut pending = 0;
            for (index, (socket, bytes)) in sends.iter().enumerate() {
                let len = bytes.len().min(i32::MAX as usize) as u32;
                let send = opcode::Send::new(Fd(*socket), bytes.as_ptr(), len).flags(SEND_FLAGS).build();
                // SAFETY: `bytes` is borrowed until this function returns, which is after the send has completed.
                pending += usize::from(unsafe { queue.push(&send.user_data(index as u64)) }.is_ok());
            }
            drop(queue);

            while pending > 0 {
                if let Err(error) = self.0.submit_and_wait(pending)
                    && !matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::WouldBlock)
                {
                    let _unread = writeln!(io::stderr(), "io_uring failed: {error}; restart with AEP_IO_URING=off");
                    std::process::abort();
                }
                for completion in self.0.completion() {
                    pending -= 1;
                    if let Some(result) = results.get_mut(completion.user_data() as usize) {
                        *result = completion.result();
                    }
                }
            }
        }
    }
}

impl fmt::Debug for SendRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SendRing").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    #[ignore = "needs a kernel feature"]
    fn full_short_and_reset_sends_do_not_affect_the_rest_of_a_submission() {
        let mut ring =
            SendRing::new().and_then(SendRing::enable).expect("this test needs a system that allows io_uring");
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let [(healthy, mut reader), (mut reset, gone)] = [(); 2]
            .map(|()| (TcpStream::connect(listener.local_addr().unwrap()).unwrap(), listener.accept().unwrap().0));
        socket2::SockRef::from(&gone).set_linger(Some(std::time::Duration::ZERO)).unwrap();
        drop(gone);
        assert_eq!(reset.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
        let (stalled, _unread) = UnixStream::pair().unwrap();
        let large = vec![0; 32 << 20];
        let mut sends =
            vec![(stalled.as_raw_fd(), &large[..]), (stalled.as_raw_fd(), &large), (reset.as_raw_fd(), b"x")];
        sends.extend([(healthy.as_raw_fd(), &b"y"[..]); SENDS_MAX]);
        let mut results = Vec::new();
        ring.send_all(&sends, &mut results);
        assert!((1..32 << 20).contains(&results[0]), "{results:?}");
        let kinds = [1, 2].map(|at| io::Error::from_raw_os_error(-results[at]).kind());
        assert_eq!(kinds, [ErrorKind::WouldBlock, ErrorKind::BrokenPipe]);
        assert_eq!(results[3..], [1; SENDS_MAX]);
        let mut received = [0; SENDS_MAX];
        reader.read_exact(&mut received).unwrap();
        assert_eq!(received, [b'y'; SENDS_MAX]);
    }
}
