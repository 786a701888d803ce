//! Signals → the drain, or the end (contract §1, Shutdown); or a reload.
//!
//! Owns the signal handlers and one thread that waits for them. The first SIGTERM or SIGINT begins the drain through
//! the closure handed in; whoever sends a second one does not want to wait for it. How the drain goes on from there,
//! and its deadline, are the engine's ([`crate::limits::Limits::drain_time`]). SIGHUP has the settings read anew.
//!
//! Both have a thread of their own, since each may wait: for the process to have started, or for a file. Signals that
//! come meanwhile count as one more.
//!
//! A SIGHUP that was ignored before the start, as under `nohup`, stays ignored: it was meant to.

use std::fs;
use std::io;
use std::mem;
use std::process;
use std::thread;

use crossbeam_channel::{Sender, bounded};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::signal_name;

use crate::ops::log;

/// Takes over SIGTERM, SIGINT and SIGHUP for the rest of the process. `drain` is called once, `reload` for every
/// SIGHUP, each from a thread of its own.
///
/// Call it before anything else: a signal that comes earlier ends the process.
///
/// # Errors
/// The handlers or a thread could not be set up.
pub fn on_signals(drain: impl Fn() + Send + 'static, reload: impl Fn() + Send + 'static) -> io::Result<()> {
    let is_ignored = fs::read_to_string("/proc/self/status").is_ok_and(|status| ignores(&status, SIGHUP));
    let mut signals = Signals::new([SIGHUP, SIGTERM, SIGINT].iter().skip(usize::from(is_ignored)))?;
    let (drain, reload) = (on_demand("drain", drain)?, on_demand("reload", reload)?);
    thread::Builder::new().name("signals".to_owned()).spawn(move || {
        let mut is_asked_to_end = false;
        for signal in signals.forever() {
            let name = signal_name(signal).unwrap_or("a signal");
            if signal == SIGHUP {
                // One that waits already reads what is there by then.
                let _waits_already = reload.try_send(());
            } else if !mem::replace(&mut is_asked_to_end, true) {
                tracing::info!("{name} received");
                let _only_once = drain.try_send(());
            } else {
                tracing::warn!("{name} received during shutdown: exiting immediately");
                log::flush();
                process::exit(1);
            }
        }
    })?;
    Ok(())
}

/// Starts a thread that does that whenever it is told to.
fn on_demand(name: &str, work: impl Fn() + Send + 'static) -> io::Result<Sender<()>> {
    let (demand, demands) = bounded(1);
    thread::Builder::new().name(name.to_owned()).spawn(move || demands.iter().for_each(|()| work()))?;
    Ok(demand)
}

/// Whether a process of that `/proc/PID/status` ignores the signal.
fn ignores(status: &str, signal: i32) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (signal - 1) & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_signals_are_read_from_their_mask() {
        let status = "Name:\taep-relay\nSigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\nSigCgt:\t0\n";
        assert!(ignores(status, SIGHUP) && !ignores(status, SIGINT) && !ignores("", SIGHUP));
    }
}
