//! The released names of renamed items, which keep callers compiling. New code uses the current names.

pub(super) mod segment_pool {
    pub use crate::base::segment_pool::PoolFull as NoRoom;
}
