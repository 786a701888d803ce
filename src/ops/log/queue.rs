//! A bounded queue of log lines, and the thread that writes them.
//!
//! Only that thread blocks on the stream, so a full pipe cannot stall a core, a signal handler or a drain. The lock is
//! never held during a write.
//!
//! At most [`LOG_BYTES_MAX`] bytes are queued, and as many are being written. Once a line is dropped, so are all
//! further lines until the writer takes the queue. That leaves a single gap, which the writer marks with a notice.

use std::io::{self, ErrorKind, Write};
use std::mem;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use tracing::Level;

use super::format::format_line;
use crate::limits::{LOG_BYTES_MAX, LOG_EXIT_TIME};

/// The delay before retrying a write that would block.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// A queue of log lines for one stream. Clones share it. Its writer thread runs until the process exits.
#[derive(Debug, Clone)]
pub(crate) struct LogQueue(Arc<SharedLogQueue>);

#[derive(Debug, Default)]
struct SharedLogQueue {
    state: Mutex<LogQueueState>,
    /// Signalled when a line is queued.
    queued: Condvar,
    /// Signalled when a batch has been written.
    flushed: Condvar,
}

#[derive(Debug, Default)]
struct LogQueueState {
    /// Whole lines.
    waiting: Vec<u8>,
    /// Lines dropped since the writer last took the queue.
    gap: u64,
    /// Total lines dropped.
    left_out: u64,
    is_writing: bool,
    /// When the current batch was taken or last made progress.
    last_progress: Option<Instant>,
}

impl LogQueue {
    /// Starts the thread that writes to `stream`.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub(crate) fn spawn(stream: impl Write + Send + 'static, thread: &str) -> io::Result<Self> {
        let lines = Self(Arc::default());
        let shared = Arc::clone(&lines.0);
        thread::Builder::new().name(thread.to_owned()).spawn(move || shared.run_writer(stream))?;
        Ok(lines)
    }

    /// Queues a line, which must end in a line feed. Drops it if the queue is full.
    pub(crate) fn push(&self, line: &[u8]) {
        let mut state = self.0.lock();
        // After a write error there is a gap but nothing queued, and the next line must get through.
        if (state.gap > 0 && !state.waiting.is_empty()) || state.waiting.len() + line.len() > LOG_BYTES_MAX {
            state.count_dropped(1);
        } else {
            state.waiting.extend_from_slice(line);
        }
        drop(state);
        self.0.queued.notify_one();
    }

    /// Returns the number of lines dropped, including those lost to write errors.
    #[must_use]
    pub(crate) fn dropped_lines(&self) -> u64 {
        self.0.lock().left_out
    }

    /// Waits up to [`LOG_EXIT_TIME`] for all lines to be written. Time for which the stream has already been stalled
    /// counts toward that timeout.
    pub(crate) fn flush(&self) {
        let asked = Instant::now();
        let mut state = self.0.lock();
        while state.is_writing || !state.waiting.is_empty() {
            let since = state.last_progress.map_or(asked, |since| since.min(asked));
            let left = LOG_EXIT_TIME.saturating_sub(since.elapsed());
            if left.is_zero() {
                return;
            }
            state = self.0.flushed.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

impl LogQueueState {
    fn count_dropped(&mut self, count: u64) {
        self.gap += count;
        self.left_out += count;
    }
}

impl SharedLogQueue {
    /// Ignores poisoning, because every statement leaves the state consistent.
    fn lock(&self) -> MutexGuard<'_, LogQueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run_writer(&self, mut stream: impl Write) {
        let mut taken = Vec::new();
        loop {
            let gap = self.wait_for_lines(&mut taken);
            let unwritten = self.write(&taken, &mut stream);
            taken.clear();
            let mut state = self.lock();
            // The notice is the batch's last line. If it was lost, a later one includes its count.
            let lost_notice = gap > 0 && unwritten > 0;
            state.count_dropped(unwritten - u64::from(lost_notice));
            state.gap += if lost_notice { gap } else { 0 };
            state.is_writing = false;
            state.last_progress = None;
            drop(state);
            self.flushed.notify_all();
        }
    }

    /// Waits for lines and moves them to `taken`, followed by a notice if any were dropped. Returns how many were.
    fn wait_for_lines(&self, taken: &mut Vec<u8>) -> u64 {
        let mut state = self.lock();
        while state.waiting.is_empty() {
            state = self.queued.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        mem::swap(&mut state.waiting, taken);
        let gap = mem::take(&mut state.gap);
        state.is_writing = true;
        state.last_progress = Some(Instant::now());
        drop(state);
        if gap > 0 {
            let lines = if gap == 1 { "1 line was".to_owned() } else { format!("{gap} lines were") };
            let notice = format!("{lines} left out of the log: standard error was not read fast enough");
            taken.extend_from_slice(format_line(Level::WARN, &notice).as_bytes());
        }
        gap
    }

    /// Writes all of `rest`, without a timeout. Returns the number of lines lost to a write error.
    fn write(&self, mut rest: &[u8], stream: &mut impl Write) -> u64 {
        while !rest.is_empty() {
            match stream.write(rest) {
                Ok(count @ 1..) => {
                    rest = rest.get(count..).unwrap_or_default();
                    self.lock().last_progress = Some(Instant::now());
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => thread::sleep(RETRY_DELAY),
                Ok(_) | Err(_) => return memchr::memchr_iter(b'\n', rest).count() as u64,
            }
        }
        // A failed flush is repeated with the next batch.
        let _later = stream.flush();
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::{self, Receiver, SyncSender};

    /// Blocks each write until the test receives it.
    struct BlockingStream {
        written: SyncSender<Vec<u8>>,
    }

    impl Write for BlockingStream {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.written.send(bytes.to_vec()).map_err(|_| io::Error::from(ErrorKind::BrokenPipe))?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn queue_with_blocking_stream() -> (LogQueue, Receiver<Vec<u8>>) {
        let (written, receiver) = mpsc::sync_channel(0);
        (LogQueue::spawn(BlockingStream { written }, "lines").unwrap(), receiver)
    }

    #[test]
    fn a_full_queue_drops_lines_and_marks_the_gap() {
        let (lines, receiver) = queue_with_blocking_stream();
        lines.push(b"first\n");
        // Once the writer has taken this line, it blocks and later lines queue up.
        while !lines.0.lock().waiting.is_empty() {
            thread::yield_now();
        }
        let line = [[b'x'; 1023].as_slice(), b"\n"].concat();
        let fit = LOG_BYTES_MAX / line.len();
        for _ in 0..fit + 7 {
            lines.push(&line);
        }
        lines.push(b"short\n");
        let left_out = lines.dropped_lines();
        assert_eq!(left_out, 8, "no line may be queued until the gap is reported");
        assert_eq!(receiver.recv().unwrap(), b"first\n");
        let notice = format!("{left_out} lines were left out of the log: standard error was not read fast enough\n");
        assert_eq!(receiver.recv().unwrap(), [line.repeat(fit), notice.into_bytes()].concat());
        lines.push(b"again\n");
        assert_eq!(receiver.recv().unwrap(), b"again\n");
        assert_eq!(lines.dropped_lines(), left_out);
    }

    #[test]
    fn flush_waits_for_writes_but_times_out_on_a_stalled_stream() {
        let (lines, receiver) = queue_with_blocking_stream();
        lines.push(b"a\n");
        // The flush times out, because the test is not receiving.
        lines.flush();
        assert_eq!(receiver.recv().unwrap(), b"a\n");
        while lines.0.lock().is_writing {
            thread::yield_now();
        }
        let reader = thread::spawn(move || receiver.into_iter().take(2).collect::<Vec<_>>());
        for line in [b"b\n", b"c\n"] {
            lines.push(line);
            lines.flush();
            let state = lines.0.lock();
            assert!(state.waiting.is_empty() && !state.is_writing);
        }
        assert_eq!(reader.join().unwrap().concat(), b"b\nc\n");
    }

    #[test]
    fn the_log_continues_after_write_errors() {
        /// Fails a number of times, and then works.
        struct FlakyStream(u32, BlockingStream);

        impl Write for FlakyStream {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                let Some(failures) = self.0.checked_sub(1) else { return self.1.write(bytes) };
                self.0 = failures;
                Err(ErrorKind::StorageFull.into())
            }

            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }

        let (written, receiver) = mpsc::sync_channel(1);
        let lines = LogQueue::spawn(FlakyStream(2, BlockingStream { written }), "lines").unwrap();
        for lost in 1..=2 {
            lines.push(b"lost\n");
            while lines.dropped_lines() < lost {
                thread::yield_now();
            }
        }
        lines.push(b"next\n");
        let text = String::from_utf8(receiver.recv_timeout(Duration::from_secs(30)).unwrap()).unwrap();
        assert!(text.starts_with("next\n") && text.contains("2 lines were left out"), "{text}");
    }

    #[test]
    fn lines_lost_to_write_errors_are_counted() {
        let (lines, receiver) = queue_with_blocking_stream();
        drop(receiver);
        lines.push(b"a\n");
        lines.flush();
        lines.push(b"b\n");
        lines.flush();
        assert_eq!(lines.dropped_lines(), 2);
    }
}
