//! Released names and functions that only other programs use.

#![allow(missing_docs, reason = "each method is documented under its current name")]

use crate::engine::service::{Admits, CoreId, Group, Mail};
use crate::engine::{EngineHandle, Poster};

pub(super) mod root {
    pub use crate::engine::BoundEngine as Bound;
}

pub(super) mod service {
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

/// Defines the released method of `Service` that nothing calls.
macro_rules! unused_service_methods {
    () => {
        /// Is never called. [`Service::on_mail`] handles all messages.
        fn on_extra_mail(&mut self, _out: &mut dyn Post<Self::Mail>, _from: CoreId, _mail: std::convert::Infallible) {}
    };
}

/// Defines the released method of `Post` that nothing calls.
macro_rules! unused_post_methods {
    () => {
        /// Cannot be called.
        fn mail_extra(&mut self, _to: CoreId, _lane: std::convert::Infallible, _mail: std::convert::Infallible) {}
    };
}

pub(super) use {unused_post_methods, unused_service_methods};
