//! Reads the input of `pub` on a thread, so that it accumulates while a request is in flight.
//!
//! A pipe holds only about 64 KiB. Without this, `pub` would send no more than that per round trip.

use std::io::{self, ErrorKind, Read};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;

use crate::base::mutex::lock;

/// The thread pauses while this much input is pending, so a pipe's batches stay below 256 KiB. With batches of 512 KiB,
/// the reference relay drops events of its live consumers.
const PENDING_BYTES_MAX: usize = 192 << 10;

/// A reader that returns all the input that has arrived, and blocks only while there is none.
pub(super) struct ReadAhead(Arc<Shared>);

#[derive(Default)]
struct Shared {
    input: Mutex<PendingInput>,
    changed: Condvar,
}

#[derive(Default)]
struct PendingInput {
    bytes: Vec<u8>,
    has_ended: bool,
    /// The error that has ended the input. It is reported after `bytes`.
    error: Option<io::Error>,
}

impl ReadAhead {
    /// Starts reading `source`, at most `read_bytes` at a time.
    pub(super) fn start(source: impl Read + Send + 'static, read_bytes: usize) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let reader = Self(Arc::clone(&shared));

        thread::Builder::new().name("input".to_owned()).spawn(move || {
            let error = shared.fill_from(source, read_bytes).err();

            let mut input = lock(&shared.input);
            input.has_ended = true;
            input.error = error;
            shared.changed.notify_all();
        })?;
        Ok(reader)
    }
}

impl Shared {
    fn fill_from(&self, mut source: impl Read, read_bytes: usize) -> io::Result<()> {
        let mut buffer = vec![0; read_bytes];
        loop {
            let count = match source.read(&mut buffer) {
                Ok(0) => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                read => read?,
            };

            let mut input = lock(&self.input);
            input.bytes.extend_from_slice(&buffer[..count]);
            self.changed.notify_all();

            drop(self.changed.wait_while(input, |input| input.bytes.len() >= PENDING_BYTES_MAX));
        }
    }
}

impl Read for ReadAhead {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Shared { input, changed } = &*self.0;
        let waited = changed.wait_while(lock(input), |input| input.bytes.is_empty() && !input.has_ended);
        let mut input = waited.unwrap_or_else(PoisonError::into_inner);
        if input.bytes.is_empty() {
            return input.error.take().map_or(Ok(0), Err);
        }

        let count = input.bytes.as_slice().read(buffer)?;
        input.bytes.drain(..count);
        changed.notify_all();
        Ok(count)
    }
}
