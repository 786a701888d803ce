//! The released names of renamed items, which keep callers compiling. New code uses the current names.

#![allow(missing_docs, reason = "each method is documented under its current name")]

use crate::engine::service::{Admits, CoreId, Group, Mail};
use crate::engine::{EngineHandle, Poster};

pub mod root {
    pub use crate::engine::BoundEngine as Bound;
}

pub mod service {
    pub use crate::engine::service::ClientIdentity as Who;
    pub use crate::engine::service::DisconnectRecord as CutConnection;
    pub use crate::engine::service::HttpError as HttpFault;
    pub use crate::engine::service::UnprocessedBytes as Undone;
}

impl<M: Mail> Poster<M> {
    #[must_use]
    pub fn ingest_room(&self, to: CoreId, group: Group) -> Admits {
        self.ingest_admission(to, group)
    }
}

impl EngineHandle {
    pub fn rouse(&self, core: CoreId) -> bool {
        self.wake_core(core)
    }
}

impl Admits {
    #[must_use]
    pub const fn of(bytes: usize, bytes_max: usize) -> Self {
        Self::for_queue_size(bytes, bytes_max)
    }
}
