//! Handles SIGINT and SIGTERM. The first signal ends the run with partial results; the second exits immediately.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag::{register, register_conditional_shutdown};

/// Makes signals set `interrupted`, or exit with `status` if it is already set.
pub(crate) fn install_signal_handlers(interrupted: &Arc<AtomicBool>, status: u8) -> io::Result<()> {
    for signal in [SIGINT, SIGTERM] {
        // Handlers run in order of registration, so the flag is checked before it is set.
        register_conditional_shutdown(signal, status.into(), Arc::clone(interrupted))?;
        register(signal, Arc::clone(interrupted))?;
    }
    Ok(())
}
