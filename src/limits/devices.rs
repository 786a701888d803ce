//! The device relay's limits. Every duration is configurable, so that tests can shorten it.

use std::time::Duration;

/// The device relay's configurable limits. Counts and sizes are at least 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceLimits {
    /// Whether the device relay is enabled and counts toward the memory budget.
    pub on: bool,
    /// Maximum bytes of a device's frame. A larger one gets close code 1009.
    pub frame_bytes_max: usize,
    /// Maximum WebSocket fragments per device frame. More get close code 1009.
    pub fragments_max: usize,
    /// Frames per second per connection. Excess frames are dropped. Dropped calls get an error at up to the same rate.
    pub frames_per_second: usize,
    /// The burst size of `frames_per_second`.
    pub frames_burst: usize,
    /// Timeout from the upgrade to the first frame, after which the device gets `registrationRequired`.
    pub register_time: Duration,
    /// Timeout of a database query, after which the database counts as unavailable.
    pub query_timeout: Duration,
    /// Maximum pending database queries. Above it, the database counts as unavailable.
    pub queries_max: usize,
    /// How often the database is polled for revoked tokens and keys.
    pub poll_interval: Duration,
    /// Minimum time between a device's registrations. An earlier one is delayed.
    pub register_interval: Duration,
    /// How often a device is pinged and its idle timeout is checked.
    pub ping_interval: Duration,
    /// A device's idle timeout.
    pub silence_time: Duration,
    /// How long a disconnected desktop is shown as reconnecting before it counts as offline.
    pub grace_time: Duration,
    /// How long an unused resume token stays valid.
    pub resume_time: Duration,
    /// How often expired resume tokens and calls are removed.
    pub sweep_interval: Duration,
    /// How long an unanswered call is remembered.
    pub call_time: Duration,
    /// Calls remembered per phone. The oldest is forgotten first.
    pub calls_max: usize,
    /// How long a phone's subscription to a desktop session (a lease) lasts without renewal.
    pub lease_time: Duration,
    /// The delay before an update is sent. The pause after an update is this interval for each `event_bytes` of its
    /// size, rounded up.
    pub flush_interval: Duration,
    /// The size above which an update is large. Only one large update is queued per phone.
    pub event_bytes: usize,
    /// Maximum small updates queued per phone. The oldest is dropped first.
    pub updates_max: usize,
    /// Maximum bytes of small updates queued per phone. The oldest is dropped first.
    pub updates_bytes_max: usize,
    /// Maximum total bytes of queued updates. Above it, new ones are dropped. Half is reserved for phones with at most
    /// `event_bytes` queued.
    pub waiting_bytes_max: usize,
    /// Maximum devices per account. Adding another gets 409.
    pub devices_max: usize,
    /// Presence changes stored per device. The oldest is deleted first.
    pub history_max: usize,
    /// How long a drain waits for work in progress.
    pub drain_time: Duration,
}

/// Maximum bytes of a device API request body.
pub(crate) const DEVICE_BODY_BYTES_MAX: usize = 64 << 10;
/// Maximum bytes of a registration.
pub(crate) const REGISTRATION_BYTES_MAX: usize = 64 << 10;
/// Maximum bytes of a device's name.
pub(crate) const DEVICE_NAME_BYTES_MAX: usize = 256;
/// Maximum bytes of a project directory or a push token.
pub(crate) const DEVICE_TEXT_BYTES_MAX: usize = 4 << 10;

impl Default for DeviceLimits {
    fn default() -> Self {
        Self {
            on: false,
            frame_bytes_max: 32 << 20,
            fragments_max: 32 << 20,
            frames_per_second: 150,
            frames_burst: 300,
            register_time: Duration::from_secs(10),
            query_timeout: Duration::from_secs(5),
            queries_max: 1000,
            poll_interval: Duration::from_secs(10),
            register_interval: Duration::from_secs(1),
            ping_interval: Duration::from_secs(30),
            silence_time: Duration::from_secs(180),
            grace_time: Duration::from_secs(90),
            resume_time: Duration::from_secs(86_400),
            sweep_interval: Duration::from_secs(300),
            call_time: Duration::from_secs(3600),
            calls_max: 1024,
            lease_time: Duration::from_secs(60),
            flush_interval: Duration::from_millis(250),
            event_bytes: 512 << 10,
            updates_max: 16,
            updates_bytes_max: 1 << 20,
            waiting_bytes_max: 256 << 20,
            devices_max: 10_000,
            history_max: 1000,
            drain_time: Duration::from_secs(60),
        }
    }
}
