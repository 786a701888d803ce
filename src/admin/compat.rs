//! The released names of renamed items, which keep callers compiling. New code uses the current names.

pub(super) mod root {
    pub use crate::admin::relay_handles as watched;
}

pub(super) mod relay_handles {
    pub use crate::admin::relay_handles::RelayControl as Steerable;
    pub use crate::admin::relay_handles::RelayHandles as WatchedRelay;
}
