//! Chooses the `seq` of an event that `pub --type` builds.
//!
//! The protocol has no atomic increment, so `pub` reads the session's last position and publishes the next one. A
//! lock keeps two processes in one network namespace from choosing the same number.
//!
//! The last position counts even if its event was evicted. If the relay knows none, the session continues from the
//! one that this user has last published (`remembered_position.rs`), or else starts at 0. A token that may only publish
//! is enough, and so is a relay without `/history`.

use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::thread;
use std::time::{Duration, Instant};

use crate::client::connection::DEFAULT_TIMEOUT;
use crate::client::error::LinkError;
use crate::client::event_attributes::{EventAttributes, EventPosition};
use crate::client::feed::message::ServerMessage;
use crate::client::http_client::percent_encode;
use crate::client::relay_link::RelayLink;
use crate::wire::json::{ObjectWriter, value_at};

/// How long to wait for the lock. It exceeds the time for which the lock's holder retries an unreachable relay.
const LOCK_TIMEOUT: Duration = Duration::from_secs(120);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Locks a session name until the returned descriptor is closed. The lock ignores the relay's URL, because one relay
/// can have several.
pub(super) fn lock_session(session: &str) -> Result<OwnedFd, String> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match try_lock_session(session) {
            Err(error) if matches!(error.kind(), ErrorKind::AddrInUse | ErrorKind::WouldBlock) => {}
            result => {
                return result.map_err(|error| {
                    format!("cannot lock session {session} to assign the next sequence number: {error}")
                });
            }
        }
        if Instant::now() >= deadline {
            return Err(format!(
                "session {session} is still locked by another `aep-relay pub` after {LOCK_TIMEOUT:?}; check \
                 whether that process is suspended"
            ));
        }
        thread::sleep(LOCK_POLL_INTERVAL);
    }
}

/// Takes the lock in a way that works across users, needs no writable directory and ends with the process.
///
/// On Linux, the lock is an abstract socket name. Elsewhere, all sessions share an advisory lock on a directory.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
fn try_lock_session(session: &str) -> io::Result<OwnedFd> {
    #[cfg(target_os = "linux")]
    if crate::ops::platform::is_linux() {
        use std::os::linux::net::SocketAddrExt;
        use std::os::unix::net::{SocketAddr, UnixDatagram};

        let name = format!("aep-relay-pub-{:08x}", crc32fast::hash(session.as_bytes()));
        return Ok(UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?)?.into());
    }
    // A starting relay locks the directory of its Unix socket, so a lock on `/tmp` could block it.
    let directory = std::fs::File::open("/etc")?;
    directory.try_lock()?;
    Ok(directory.into())
}

/// Returns the position after the last event of `session`, or after `remembered` if the relay knows no event.
pub(super) fn next_position(
    link: &RelayLink,
    session: &str,
    remembered: Option<EventPosition>,
) -> Result<EventPosition, LinkError> {
    // `/history` also reports evicted sessions, and accepts a token that may only publish.
    let last = match link.get(&format!("/history?limit=0&session={}", percent_encode(session))) {
        Ok(page) => match value_at(page.trim_start(), 0).and_then(|page| page.member("last")) {
            Some(last) => EventPosition::read(last),
            None => last_replayed_position(link, session)?,
        },
        Err(LinkError::Refused(refusal)) if matches!(refusal.status, 404 | 405) || refusal.is_foreign_success() => {
            last_replayed_position(link, session)?
        }
        Err(error) => return Err(error),
    };
    Ok(last
        .or(remembered)
        .map_or(EventPosition { epoch: 0, seq: 0 }, |last| EventPosition { seq: last.seq + 1, ..last }))
}

/// Returns the highest position in a replay of `session`.
fn last_replayed_position(link: &RelayLink, session: &str) -> Result<Option<EventPosition>, LinkError> {
    let failed = |reason: &str| {
        LinkError::Failed(format!("cannot read the session's last sequence number: {reason}; try again"))
    };
    let mut filter = ObjectWriter::default();
    filter.string("session", session);
    let filter = percent_encode(&String::from_utf8_lossy(&filter.finish()));
    let mut held =
        link.open_stream(&format!("/stream?live=0&from=all&capture=none&filter={filter}"), DEFAULT_TIMEOUT)?;
    let mut last = None;
    while held.fill_buffer().map_err(|error| failed(&error.to_string()))? {
        while let Some(message) = held.next_message() {
            match ServerMessage::from_sse(message) {
                ServerMessage::Event(text) => last = last.max(EventAttributes::read(&text).position),
                ServerMessage::Ending(reason) => return Err(failed(reason)),
                _ => {}
            }
        }
    }
    Ok(last)
}
