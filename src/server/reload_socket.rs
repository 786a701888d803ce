//! The Unix socket of `AEP_RELOAD_SOCKET`, which reloads the configuration as SIGHUP does and reports the result.
//!
//! A client sends [`REQUEST`]. The relay answers with a line that is `applied` or `refused`, then with the summary that
//! it logs, and closes the connection. The socket's file mode restricts access, so no token is needed.

use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::reload::{ConfigReloader, summarize_reload};
use crate::engine::{listen_unix, spawn};
use crate::ops::metrics::ReloadOutcome;

/// A starting relay connects to an existing socket to see whether it is in use, which must not cause a reload.
const REQUEST: [u8; 7] = *b"reload\n";
/// How long a client may take to send its request or to read the answer.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a client waits for the result.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(60);
const ANSWER_BYTES_MAX: u64 = 1 << 20;

pub(super) fn bind(path: &Path) -> Result<UnixListener, String> {
    listen_unix(path).map_err(|error| format!("cannot listen on {} (AEP_RELOAD_SOCKET): {error}", path.display()))
}

/// Starts a thread that answers one client at a time, until the process exits.
pub(super) fn start_reload_thread(listener: UnixListener, reloader: Arc<ConfigReloader>) -> io::Result<()> {
    let serve = move || {
        for client in listener.incoming() {
            match client {
                Ok(client) => drop(handle_client(client, &reloader)),
                // Without a free file descriptor, accepting again at once would spin.
                Err(_) => std::thread::sleep(CLIENT_TIMEOUT),
            }
        }
    };
    spawn("reload-socket", serve).map(drop)
}

fn handle_client(mut client: UnixStream, reloader: &ConfigReloader) -> io::Result<()> {
    client.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    client.set_write_timeout(Some(CLIENT_TIMEOUT))?;
    let mut request = [0; REQUEST.len()];
    client.read_exact(&mut request)?;
    if request != REQUEST {
        return Ok(());
    }
    let (outcome, summary) = summarize_reload(&reloader.reload());
    write!(client, "{}\n{summary}", outcome.word())
}

/// Asks the relay at `path` to reload. Returns the changed settings, or why nothing was changed.
#[cfg_attr(not(feature = "client"), allow(dead_code, reason = "the reload command needs the feature"))]
pub(crate) fn request_reload(path: &Path) -> Result<String, String> {
    let exchange = || {
        let mut relay = UnixStream::connect(path)?;
        relay.set_read_timeout(Some(RELOAD_TIMEOUT))?;
        relay.write_all(&REQUEST)?;
        io::read_to_string(relay.take(ANSWER_BYTES_MAX))
    };
    let answer = exchange().map_err(|error| {
        format!(
            "no answer from {}: {error}; check that the relay was started with this AEP_RELOAD_SOCKET",
            path.display()
        )
    })?;
    match answer.split_once('\n') {
        Some((outcome, changed)) if outcome == ReloadOutcome::Applied.word() => Ok(changed.to_owned()),
        Some((outcome, reasons)) if outcome == ReloadOutcome::Refused.word() => {
            Err(format!("configuration not reloaded: {}", reasons.replace('\n', "; ")))
        }
        _ => Err(format!("{} did not report the result of a reload", path.display())),
    }
}
