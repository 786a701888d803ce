//! The settings of the device relay.

use std::time::Duration;

use super::{COUNT_MAX, DEVICES, DURATION_RANGE, LimitField, SettingKind, SettingRow, ValueType};
use crate::limits::MESSAGE_BYTES_MAX;

const fn setting_row(flag: &'static str, help: &'static str, kind: SettingKind) -> SettingRow {
    SettingRow { flag, heading: DEVICES, help, default: None, reloadable: false, kind }
}

const fn duration_row(flag: &'static str, help: &'static str, field: LimitField<Duration>) -> SettingRow {
    setting_row(flag, help, SettingKind::Seconds { field, range: DURATION_RANGE })
}

const fn count_row(flag: &'static str, help: &'static str, field: LimitField<usize>) -> SettingRow {
    setting_row(flag, help, SettingKind::Count { field, max: COUNT_MAX })
}

const fn size_row(flag: &'static str, help: &'static str, field: LimitField<usize>) -> SettingRow {
    setting_row(flag, help, SettingKind::Bytes { field, max: MESSAGE_BYTES_MAX })
}

pub(in crate::ops::config) const DEVICE_ROWS: &[SettingRow] = &[
    SettingRow {
        flag: "devices",
        heading: DEVICES,
        help: "Enable the device relay",
        default: Some("default off"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Switch),
    },
    SettingRow {
        flag: "device-policy",
        heading: DEVICES,
        help: "File with the oldest protocol version that devices may use, such as {\"minimumVersion\":\"1.0\"}. Each \
               registration rereads it, and fails if it is missing or invalid",
        default: Some("default: version 1.0"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Path),
    },
    SettingRow {
        flag: "push-url",
        heading: DEVICES,
        help: "URL of the Gorush server that delivers push notifications: http(s)://host:port",
        default: Some("default: no pushes"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Url),
    },
    SettingRow {
        flag: "push-topic",
        heading: DEVICES,
        help: "Bundle id of the iOS app, sent to Apple as the APNs topic. Required if the push server authenticates with a .p8 key",
        default: Some("default: no topic"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Text("BUNDLE_ID")),
    },
    SettingRow {
        flag: "database-url-file",
        heading: DEVICES,
        help: "File with the PostgreSQL URL for accounts, instead of AEP_DATABASE_URL",
        default: Some("default: SQLite in the data directory"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Path),
    },
    SettingRow {
        flag: "device-failover",
        heading: DEVICES,
        help: "Route devices only while this relay holds the lease, so that other relays can be standbys",
        default: Some("default off"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Switch),
    },
    size_row(
        "device-frame-bytes",
        "Maximum size of one frame from a device. A larger frame closes the connection (1009)",
        |limits| &mut limits.devices.frame_bytes_max,
    ),
    count_row(
        "device-max-fragments",
        "Maximum fragments in one WebSocket message. A device that sends more is disconnected (1009)",
        |limits| &mut limits.devices.fragments_max,
    ),
    count_row("device-rate", "Frames per second that one device may send. Excess frames are dropped", |limits| {
        &mut limits.devices.frames_per_second
    }),
    count_row("device-burst", "Frames that one device may send in a burst before --device-rate applies", |limits| {
        &mut limits.devices.frames_burst
    }),
    duration_row("device-register-time", "Timeout for a device's register frame after its WebSocket opens", |limits| {
        &mut limits.devices.register_time
    }),
    duration_row(
        "device-register-interval",
        "Minimum time between registrations of one device. Earlier ones are delayed",
        |limits| &mut limits.devices.register_interval,
    ),
    duration_row(
        "device-validation-time",
        "Timeout for an account database query, including its time in the queue",
        |limits| &mut limits.devices.query_timeout,
    ),
    count_row(
        "device-max-questions",
        "Maximum pending account database queries, and as many again for device lists. Further requests are refused",
        |limits| &mut limits.devices.queries_max,
    ),
    duration_row(
        "device-look-interval",
        "How often to check the database for revoked and expired credentials",
        |limits| &mut limits.devices.poll_interval,
    ),
    duration_row("device-ping-interval", "How often to ping each device and check its idle timeout", |limits| {
        &mut limits.devices.ping_interval
    }),
    duration_row("device-silence-time", "Disconnect a device that sends nothing for this long", |limits| {
        &mut limits.devices.silence_time
    }),
    duration_row(
        "device-grace-time",
        "How long a disconnected desktop is shown as reconnecting before it goes offline",
        |limits| &mut limits.devices.grace_time,
    ),
    duration_row("device-resume-time", "How long a device's resume token stays valid after its last use", |limits| {
        &mut limits.devices.resume_time
    }),
    duration_row(
        "device-sweep-interval",
        "How often to remove expired resume tokens and calls from memory",
        |limits| &mut limits.devices.sweep_interval,
    ),
    duration_row(
        "device-record-time",
        "How long to wait for a desktop's final reply to a phone's call before forgetting the call",
        |limits| &mut limits.devices.call_time,
    ),
    count_row(
        "device-max-records",
        "Maximum unanswered calls per phone. Above it, the relay forgets the oldest call and ignores its replies",
        |limits| &mut limits.devices.calls_max,
    ),
    duration_row(
        "device-lease-time",
        "How long a phone keeps receiving a desktop session's updates without renewing its subscription",
        |limits| &mut limits.devices.lease_time,
    ),
    duration_row(
        "device-flush-interval",
        "Minimum time between two updates to one phone. After an update larger than --device-event-bytes, the \
         pause grows in proportion to its size",
        |limits| &mut limits.devices.flush_interval,
    ),
    size_row(
        "device-event-bytes",
        "Size above which an update is large. Only the newest large update is queued for each phone",
        |limits| &mut limits.devices.event_bytes,
    ),
    count_row("device-max-updates", "Maximum updates queued per phone. Above it, the oldest is dropped", |limits| {
        &mut limits.devices.updates_max
    }),
    size_row(
        "device-update-bytes",
        "Maximum bytes of updates queued per phone. Above it, the oldest is dropped",
        |limits| &mut limits.devices.updates_bytes_max,
    ),
    size_row(
        "device-waiting-bytes",
        "Maximum total bytes of updates queued for phones. Above it, new updates are dropped. So are the updates of \
         an account that exceeds its share",
        |limits| &mut limits.devices.waiting_bytes_max,
    ),
    count_row("device-max-devices", "Maximum devices per account. Adding another fails with status 409", |limits| {
        &mut limits.devices.devices_max
    }),
    count_row(
        "device-max-history",
        "Status changes, such as going offline, stored per device. Older ones are deleted",
        |limits| &mut limits.devices.history_max,
    ),
    duration_row("device-drain-time", "How long shutdown waits for pending account database queries", |limits| {
        &mut limits.devices.drain_time
    }),
];
