//! General-purpose containers and value types. The module does not use files, sockets, the clock or any protocol.

pub(crate) mod aged_map;
pub(crate) mod excerpt;
pub(crate) mod fifo;
pub(crate) mod filter_buckets;
pub(crate) mod invisible_characters;
pub(crate) mod lease_term;
pub(crate) mod listen_address;
pub(crate) mod log_throttle;
pub(crate) mod memory_footprint;
pub(crate) mod mutex;
pub(crate) mod recent_rate;
pub(crate) mod segment_log;
pub(crate) mod segment_pool;
pub(crate) mod shared_token_bucket;
pub(crate) mod slab;
pub(crate) mod text_encoding;
pub(crate) mod time;
pub(crate) mod timer_wheel;
pub(crate) mod token_bucket;
pub(crate) mod write_status;
