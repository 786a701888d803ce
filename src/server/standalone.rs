//! Runs a relay as the whole process: with the log, signal handlers, the startup message and an exit status.
//!
//! A signal that arrives during startup is handled once startup is complete. SIGTERM also ends a wait for NATS.

use std::error::Error;
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use super::reload::ConfigReloader;
use super::shutdown::ShutdownControl;
use super::{ServerError, ServerErrorKind, ShutdownReport, StartedRelay, auth, reload_socket, start_relay};
use crate::base::listen_address::ListenAddress;
use crate::engine::Outcome;
use crate::ops::config::Config;
use crate::ops::log::{self, LogQueue};
use crate::ops::machine_resources::preallocate_descriptor_table;
use crate::ops::relay_url::RelayUrl;
use crate::ops::shutdown;

/// The last log line has the same target as the first, because operators filter and match on it.
const LOG_TARGET: &str = "aep_relay::server";

/// What the signal handlers act on. They wait until startup has set it.
type SignalTargets = OnceLock<(Arc<ShutdownControl>, Arc<ConfigReloader>)>;

/// Starts the log, then serves until a signal or an operator stops the relay. `on_ready` is called once clients can
/// connect. The text that it returns is printed after the startup message; an error from it fails the startup.
///
/// Returns exit status 0 after a clean shutdown, 2 if a setting prevents the start, and 1 if startup otherwise
/// failed, the drain timed out or the snapshot could not be written.
#[must_use]
pub(crate) fn run(config: Config, on_ready: impl FnOnce(&ListenAddress) -> Result<String, String>) -> ExitCode {
    preallocate_descriptor_table(config.limits.connections_max);
    if let Err(error) = log::start(&config.log, config.log_format) {
        let _unread =
            writeln!(io::stderr(), "aep-relay: cannot start a thread: {error}; check ulimit -u and free memory");
        return ExitCode::FAILURE;
    }
    let status = serve_until_shutdown(config, on_ready);
    log::flush();
    status
}

fn serve_until_shutdown(config: Config, on_ready: impl FnOnce(&ListenAddress) -> Result<String, String>) -> ExitCode {
    if let Err(error) = auth::check_auth_config(&config) {
        log::write_unfiltered(format_args!("aep-relay: {error}"));
        return ExitCode::from(2);
    }

    let started = Arc::new(SignalTargets::new());
    let ended = Arc::clone(&started);
    let reloaded = Arc::clone(&started);
    // The demo's relay has nothing to reload, and ends when its terminal closes.
    let reloads = !config.is_demo();
    let on_hangup = move || {
        let (shutdown, reloader) = reloaded.wait();
        if reloads { drop(reloader.reload()) } else { shutdown.begin_shutdown(None) }
    };

    let stop_requested = Arc::new(AtomicBool::new(false));
    let requested = Arc::clone(&stop_requested);
    let on_stop = move || {
        requested.store(true, Ordering::Relaxed);
        ended.wait().0.begin_shutdown(None);
    };

    let running = shutdown::install_signal_handlers(on_stop, on_hangup)
        .map_err(|error| format!("cannot install signal handlers: {error}").into())
        .and_then(|()| start_with_reload_socket(config, &stop_requested));
    match running.and_then(|running| Ok((on_ready(running.engine.address())?, running))) {
        Ok((message, running)) => print_startup_message_and_serve(running, &started, &message),
        Err(error) => {
            // Printed at any log level, because the operator must learn why the process did not start.
            log::write_unfiltered(format_args!("aep-relay: {error}"));
            match ServerError::from_start_failure(&*error).kind() {
                ServerErrorKind::InvalidSetting => ExitCode::from(2),
                _ => ExitCode::FAILURE,
            }
        }
    }
}

fn start_with_reload_socket(config: Config, stop_requested: &AtomicBool) -> Result<StartedRelay, Box<dyn Error>> {
    // Binding must fail before the snapshot is loaded, because a start that fails writes none.
    let socket = config.reload_socket.as_deref().map(reload_socket::bind).transpose()?;
    let running = start_relay(config, stop_requested)?;
    socket.map(|socket| reload_socket::start_reload_thread(socket, Arc::clone(&running.reloader))).transpose()?;
    Ok(running)
}

/// Prints the startup message and `message`, and serves until the relay has shut down.
fn print_startup_message_and_serve(running: StartedRelay, started: &SignalTargets, message: &str) -> ExitCode {
    // A thread writes the message, so that the relay serves even if standard output is closed or never read.
    let stdout = match LogQueue::spawn(io::stdout(), "boot-line") {
        Ok(stdout) => stdout,
        Err(error) => {
            log::write_unfiltered(format_args!(
                "aep-relay: cannot start a thread: {error}; check ulimit -u and free memory"
            ));
            return ExitCode::FAILURE;
        }
    };

    let startup = startup_message(&running.reloader.config(), running.engine.address());
    stdout.push(format!("{startup}\n").as_bytes());
    if let Some(admin) = &running.admin {
        let url = RelayUrl::from_listen_address(&admin.address().to_string()).with_tls(admin.uses_tls());
        stdout.push(format!("admin on {url}\n").as_bytes());
    }
    if !message.is_empty() {
        stdout.push(message.as_bytes());
    }

    running.shutdown.manager.notify_ready(&startup);
    let _only_once = started.set((Arc::clone(&running.shutdown), Arc::clone(&running.reloader)));
    let engine = running.shutdown.engine.clone();
    let ShutdownReport { outcome, snapshot } = running.wait_for_shutdown();
    stdout.flush();

    match outcome {
        Outcome::Drained => {
            match engine.drain_disconnect_count() {
                0 => tracing::info!(target: LOG_TARGET, "all connections drained; exiting"),
                connections => tracing::warn!(
                    target: LOG_TARGET,
                    connections,
                    "closed connections that stopped reading before they had received all queued data; exiting"
                ),
            }
            if snapshot.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Outcome::TimedOut => {
            tracing::warn!(
                target: LOG_TARGET,
                "graceful shutdown timed out and open connections were closed; consider raising AEP_DRAIN_TIME"
            );
            ExitCode::FAILURE
        }
    }
}

fn startup_message(config: &Config, address: &ListenAddress) -> String {
    let cores = if config.cores == 1 { "1 core".to_owned() } else { format!("{} cores", config.cores) };
    let control = if config.full_access_token().is_some() {
        "control enabled"
    } else {
        "watch-only: set AEP_TOKEN to enable control"
    };
    let address = match address {
        // Shows the host as it was configured, such as `localhost`.
        ListenAddress::Inet(address) if address.ip() == config.host.ip() => {
            format!("{}:{}", config.host, address.port())
        }
        _ => address.to_string(),
    };
    let address = RelayUrl::from_listen_address(&address).with_tls(config.limits.tls);
    format!("aep-relay on {address} ({cores}, {control})")
}
