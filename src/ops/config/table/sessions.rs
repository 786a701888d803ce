//! The settings of the session transport.

use std::time::Duration;

use super::{
    COUNT_MAX, DURATION_OR_ZERO_RANGE, DURATION_RANGE, SESSION_HEARTBEAT_RANGE, SESSIONS, SettingKind, SettingRow,
};
use crate::limits::{self, Limits};

/// The range of `AEP_SUBSCRIPTION_EXPIRY`: up to ten years.
const EXPIRY_RANGE: [Duration; 2] = [Duration::ZERO, Duration::from_secs(3650 * 86_400)];

pub(super) const SESSION_ROWS: &[SettingRow] = &[
    SettingRow {
        flag: "sessions",
        heading: SESSIONS,
        help: "Enable the session transport: on or off",
        default: Some("default off"),
        reloadable: false,
        kind: SettingKind::Custom("ON|OFF"),
    },
    SettingRow {
        flag: "data-dir",
        heading: SESSIONS,
        help: "Directory for the history, session and account databases. The relay creates it if it is missing",
        default: Some("default ./aep-relay-data"),
        reloadable: false,
        kind: SettingKind::Custom("PATH"),
    },
    SettingRow {
        flag: "session-database-url-file",
        heading: SESSIONS,
        help: "File that contains the PostgreSQL URL for sessions, as an alternative to AEP_SESSION_DATABASE_URL",
        default: Some("default: SQLite in the data directory"),
        reloadable: false,
        kind: SettingKind::Custom("PATH"),
    },
    SettingRow {
        flag: "store-name",
        heading: SESSIONS,
        help: "Name of the store in PostgreSQL. Of the relays with the same name, one is active and the others are \
               standbys",
        default: Some("default default"),
        reloadable: false,
        kind: SettingKind::Custom("NAME"),
    },
    SettingRow {
        flag: "lease-time",
        heading: SESSIONS,
        help: "How long after the active relay last renewed its lease a standby takes over, from 1 to 300 seconds",
        default: Some("default 10"),
        reloadable: false,
        kind: SettingKind::Custom("SECONDS"),
    },
    SettingRow {
        flag: "session-types",
        heading: SESSIONS,
        help: "Event types to accept: standard (the types that the protocol defines) or open (any dotted name)",
        default: Some("default standard"),
        reloadable: false,
        kind: SettingKind::Custom("TYPES"),
    },
    SettingRow {
        flag: "session-max-open",
        heading: SESSIONS,
        help: "Maximum number of open sessions. Opening another one fails with 503",
        default: None,
        reloadable: false,
        kind: SettingKind::Count { field: |limits| &mut limits.open_sessions_max, max: limits::CONNECTIONS_MAX },
    },
    SettingRow {
        flag: "session-max-subscriptions",
        heading: SESSIONS,
        help: "Maximum number of subscriptions per session. Further requests are rejected",
        default: None,
        reloadable: false,
        kind: SettingKind::Count { field: |limits| &mut limits.session_subscriptions_max, max: COUNT_MAX },
    },
    SettingRow {
        flag: "session-max-pending",
        heading: SESSIONS,
        help: "Maximum number of unacknowledged deliveries per subscription. A full subscription takes no more events",
        default: None,
        reloadable: false,
        kind: SettingKind::Count { field: |limits| &mut limits.session_pending_max, max: COUNT_MAX },
    },
    SettingRow {
        flag: "session-heartbeat",
        heading: SESSIONS,
        help: "Default heartbeat interval on session streams, from 1 to 60 seconds",
        default: None,
        reloadable: false,
        kind: SettingKind::Seconds { field: |limits| &mut limits.session_heartbeat, range: SESSION_HEARTBEAT_RANGE },
    },
    SettingRow {
        flag: "session-grace-time",
        heading: SESSIONS,
        help: "Close a session after this long without an open stream or a POST. Its tracked (at-least-once) \
               subscriptions are kept",
        default: None,
        reloadable: false,
        kind: SettingKind::Seconds { field: |limits| &mut limits.session_grace_time, range: DURATION_RANGE },
    },
    SettingRow {
        flag: "session-idle-time",
        heading: SESSIONS,
        help: "Time out a session after this long without an event; 0 disables the timeout. Tracked \
               (at-least-once) subscriptions are kept",
        default: None,
        reloadable: false,
        kind: SettingKind::Seconds { field: |limits| &mut limits.session_idle_time, range: DURATION_OR_ZERO_RANGE },
    },
    SettingRow {
        flag: "session-recovery-time",
        heading: SESSIONS,
        help: "How long a restarted relay keeps sessions open while it waits for their clients to reconnect",
        default: None,
        reloadable: false,
        kind: SettingKind::Seconds { field: |limits| &mut limits.session_recovery_time, range: DURATION_RANGE },
    },
    SettingRow {
        flag: "subscription-expiry",
        heading: SESSIONS,
        help: "End a tracked (at-least-once) subscription after this long without a client. With 0, the \
               subscription ends when its session times out",
        default: None,
        reloadable: false,
        kind: SettingKind::Seconds { field: |limits| &mut limits.subscription_expiry, range: EXPIRY_RANGE },
    },
    SettingRow {
        flag: "session-max-dormant",
        heading: SESSIONS,
        help: "Maximum number of tracked (at-least-once) subscriptions kept after their sessions time out. Above it, the oldest subscriptions expire early",
        default: None,
        reloadable: false,
        kind: SettingKind::Count { field: |limits| &mut limits.dormant_subscriptions_max, max: COUNT_MAX },
    },
    SettingRow {
        flag: "session-bytes",
        heading: SESSIONS,
        help: "Memory for all session logs and pending deliveries. When it is full, the largest log is trimmed",
        default: None,
        reloadable: false,
        kind: SettingKind::Memory {
            field: |limits| &mut limits.session_bytes_max,
            min: Limits::session_bytes_min,
            why: "twice AEP_MAX_BODY for each core",
        },
    },
    SettingRow {
        flag: "session-reconnect-time",
        heading: SESSIONS,
        help: "How long a worker with a worker_id keeps its tasks after its stream ends; 0 gives them to other \
               workers at once",
        default: None,
        reloadable: false,
        kind: SettingKind::Seconds {
            field: |limits| &mut limits.core.session_reconnect_time,
            range: DURATION_OR_ZERO_RANGE,
        },
    },
    SettingRow {
        flag: "session-dedup-window",
        heading: SESSIONS,
        help: "A tracked event that is posted again within this time is delivered only once; 0 disables this",
        default: None,
        reloadable: false,
        kind: SettingKind::Seconds {
            field: |limits| &mut limits.core.session_dedup_window,
            range: DURATION_OR_ZERO_RANGE,
        },
    },
    SettingRow {
        flag: "session-dedup-bytes",
        heading: SESSIONS,
        help: "Memory for recognizing repeated events, at 128 bytes per delivery. When it is full, the oldest are \
               forgotten early",
        default: None,
        reloadable: false,
        kind: SettingKind::Memory {
            field: |limits| &mut limits.core.session_dedup_bytes_max,
            min: |_, cores| cores << 12,
            why: "4096 bytes for each core",
        },
    },
];
