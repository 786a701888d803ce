//! A TCP proxy between a relay and PostgreSQL that can delay traffic or break a connection at a `COMMIT`.

use std::io::{self, Write};
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use memchr::memmem;
use serde_json::Value;

use crate::support::proxy::{Direction, Pipe, Proxy};

/// The end of the client's statement, and also the tag in the server's reply.
const COMMIT: &[u8] = b"COMMIT\0";

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum CommitTrap {
    /// Closes the connection instead of forwarding the `COMMIT`.
    CutBefore,
    /// Closes the connection instead of forwarding the server's reply to the `COMMIT`.
    CutAfter,
    /// Holds the `COMMIT` and all later traffic until the link is released.
    Hold,
}

struct PendingCommitFault {
    trap: CommitTrap,
    /// The id of the event whose transaction triggers the trap.
    event_id: String,
}

impl PendingCommitFault {
    /// Returns the offset of the `COMMIT` in `bytes` that triggers the trap. `has_event` records whether this
    /// connection has sent the event.
    fn find_triggering_commit(&self, bytes: &[u8], direction: Direction, has_event: &AtomicBool) -> Option<usize> {
        if direction == Direction::ToServer && memmem::find(bytes, self.event_id.as_bytes()).is_some() {
            has_event.store(true, Ordering::SeqCst);
        }
        let watched = if self.trap == CommitTrap::CutAfter { Direction::ToClient } else { Direction::ToServer };
        if direction != watched || !has_event.load(Ordering::SeqCst) {
            return None;
        }
        memmem::find(bytes, COMMIT)
    }
}

pub struct DatabaseProxy {
    pub port: u16,
    proxy: Proxy,
    armed: Arc<Mutex<Option<PendingCommitFault>>>,
}

impl DatabaseProxy {
    pub fn start(server_port: u16) -> Self {
        let armed = Arc::new(Mutex::new(None));
        let shared = Arc::clone(&armed);
        let proxy = Proxy::with_handler(move |client| {
            let (to_server, to_client) = client.connect_pipes_to_server(("127.0.0.1", server_port))?;
            let has_event = AtomicBool::new(false);
            thread::scope(|scope| {
                scope.spawn(|| forward_with_commit_fault(to_server, &shared, &has_event));
                forward_with_commit_fault(to_client, &shared, &has_event)
            })
        });
        Self { port: proxy.address.port(), proxy: proxy.without_half_close(), armed }
    }

    /// Sets a trap for the transaction that stores `event`.
    pub fn inject_fault_at_commit(&self, trap: CommitTrap, event: &Value) {
        let event_id = event["id"].as_str().unwrap().to_owned();
        *self.armed.lock().unwrap() = Some(PendingCommitFault { trap, event_id });
    }

    pub fn has_pending_fault(&self) -> bool {
        self.armed.lock().unwrap().is_some()
    }
}

impl Deref for DatabaseProxy {
    type Target = Proxy;

    fn deref(&self) -> &Proxy {
        &self.proxy
    }
}

/// Forwards one direction of a connection, and applies the trap when its `COMMIT` arrives.
fn forward_with_commit_fault(
    pipe: Pipe,
    armed: &Mutex<Option<PendingCommitFault>>,
    has_event: &AtomicBool,
) -> io::Result<()> {
    pipe.forward_through_handler(|writer, bytes| {
        let mut armed = armed.lock().unwrap();
        let Some(offset) =
            armed.as_ref().and_then(|trap| trap.find_triggering_commit(bytes, writer.direction, has_event))
        else {
            drop(armed);
            return writer.write_all(bytes);
        };
        // The hold starts under the lock, so a test that sees the trap disarmed can release it.
        let holds = armed.take().unwrap().trap == CommitTrap::Hold;
        writer.faults.hold_traffic(holds, holds);
        drop(armed);
        writer.destination_socket().write_all(&bytes[..offset])?;
        if holds { writer.write_all(&bytes[offset..]) } else { Err(io::ErrorKind::ConnectionAborted.into()) }
    })
}
