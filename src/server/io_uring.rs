//! Decides whether the cores write through io_uring, and logs the choice.

use std::{io, thread};

use tracing::{info, warn};

use crate::engine::BoundEngine;
use crate::engine::service::Mail;
use crate::ops::platform::{is_linux, may_have_seccomp_filter};

/// Applies `AEP_IO_URING`, where `None` stands for `auto`.
pub(super) fn apply_io_uring_setting<M: Mail>(engine: &mut BoundEngine<M>, setting: Option<bool>) {
    match setting {
        Some(false) => info!("socket writes use send(): AEP_IO_URING is off"),
        None if may_have_seccomp_filter() => {
            info!(
                "socket writes use send(): a seccomp filter is active and may forbid io_uring; if the filter \
                 allows io_uring, set AEP_IO_URING=on"
            );
        }
        _ => match create_rings(engine) {
            Ok(()) => info!("socket writes use io_uring"),
            Err(error) if setting.is_none() => info!("socket writes use send(): io_uring is unavailable: {error}"),
            Err(error) => warn!("socket writes use send(): AEP_IO_URING is on, but io_uring is unavailable: {error}"),
        },
    }
}

/// Creates the rings on a short-lived thread. Closing a ring interrupts the thread that created it, which would fail a
/// blocking call in the host of an embedded relay with `EINTR`.
fn create_rings<M: Mail>(engine: &mut BoundEngine<M>) -> io::Result<()> {
    if !is_linux() {
        return Err(io::Error::other("it requires Linux"));
    }
    thread::scope(|scope| {
        let created = thread::Builder::new().spawn_scoped(scope, || engine.use_io_uring())?.join();
        created.unwrap_or_else(|_| Err(io::Error::other("the setup thread panicked")))
    })
}
