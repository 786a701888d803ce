//! The settings of the session transport.

use std::time::Duration;

use super::{
    BYTES_MAX, COUNT_MAX, DURATION_OR_ZERO_RANGE, DURATION_RANGE, SESSION_HEARTBEAT_RANGE, SESSIONS, SettingKind,
    SettingRow, ValueType,
};
use crate::limits::{self, Limits};

/// The range of `AEP_SUBSCRIPTION_EXPIRY`: up to ten years.
const EXPIRY_RANGE: [Duration; 2] = [Duration::ZERO, Duration::from_secs(3650 * 86_400)];

pub(super) const SESSION_ROWS: &[SettingRow] = &[
    SettingRow {
        flag: "sessions",
        heading: SESSIONS,
        help: "Enable the session transport",
        default: Some("default off"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Switch),
    },
    SettingRow {
        flag: "data-dir",
        heading: SESSIONS,
        help: "Directory for the history, session and account databases. It is created if missing",
        default: Some("default ./aep-relay-data"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Path),
    },
    SettingRow {
        flag: "session-database-url-file",
        heading: SESSIONS,
        help: "File with the PostgreSQL URL for sessions, instead of AEP_SESSION_DATABASE_URL. With a URL, the relay \
               does not use delivery.db",
        default: Some("default: SQLite in the data directory"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Path),
    },
    SettingRow {
        flag: "store-name",
        heading: SESSIONS,
        help: "Name of the store in PostgreSQL: up to 63 lowercase letters, digits, hyphens or underscores. One relay \
               per store is active and the others are standbys",
        default: Some("default default"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Text("NAME")),
    },
    SettingRow {
        flag: "lease-time",
        heading: SESSIONS,
        help: "Time from the active relay's last lease renewal until a standby takes over, 1 to 300 seconds. A longer \
               lease survives longer database outages",
        default: Some("default 10"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Seconds),
    },
    SettingRow {
        flag: "session-types",
        heading: SESSIONS,
        help: "Event types to accept: standard (defined by the protocol) or open (any dotted name)",
        default: Some("default standard"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Text("TYPES")),
    },
    SettingRow {
        flag: "session-max-open",
        heading: SESSIONS,
        help: "Maximum open sessions. Opening another fails with 503",
        default: None,
        reloadable: false,
        kind: SettingKind::Count { field: |limits| &mut limits.open_sessions_max, max: limits::CONNECTIONS_MAX },
    },
    SettingRow {
        flag: "session-max-subscriptions",
        heading: SESSIONS,
        help: "Maximum subscriptions per session. Further ones are rejected",
        default: None,
        reloadable: false,
        kind: SettingKind::Count { field: |limits| &mut limits.session_subscriptions_max, max: COUNT_MAX },
    },
    SettingRow {
        flag: "session-max-pending",
        heading: SESSIONS,
        help: "Maximum unacknowledged deliveries per subscription. A full subscription takes no more events",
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
        help: "Time out a session after this long without an event, unless it has a stream and a subscription; 0 \
               disables this. Tracked subscriptions are kept",
        default: None,
        reloadable: false,
        kind: SettingKind::Seconds { field: |limits| &mut limits.session_idle_time, range: DURATION_OR_ZERO_RANGE },
    },
    SettingRow {
        flag: "session-recovery-time",
        heading: SESSIONS,
        help: "How long a restarted relay keeps sessions open for their clients to reconnect",
        default: None,
        reloadable: false,
        kind: SettingKind::Seconds { field: |limits| &mut limits.session_recovery_time, range: DURATION_RANGE },
    },
    SettingRow {
        flag: "subscription-expiry",
        heading: SESSIONS,
        help: "End a tracked subscription after this long without a client. With 0, it ends when its session times \
               out",
        default: None,
        reloadable: false,
        kind: SettingKind::Seconds { field: |limits| &mut limits.subscription_expiry, range: EXPIRY_RANGE },
    },
    SettingRow {
        flag: "session-max-dormant",
        heading: SESSIONS,
        help: "Maximum tracked subscriptions kept after their sessions time out. Above it, the oldest expire early \
               and their pending events become dead letters",
        default: None,
        reloadable: false,
        kind: SettingKind::Count { field: |limits| &mut limits.dormant_subscriptions_max, max: COUNT_MAX },
    },
    SettingRow {
        flag: "session-bytes",
        heading: SESSIONS,
        help: "Memory for session logs, subscriptions and pending deliveries. When it is full, the largest log is \
               trimmed",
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
            field: |limits| &mut limits.session_reconnect_time,
            range: DURATION_OR_ZERO_RANGE,
        },
    },
    SettingRow {
        flag: "session-dedup-window",
        heading: SESSIONS,
        help: "A tracked event that is posted again within this time is delivered only once; 0 disables this",
        default: None,
        reloadable: false,
        kind: SettingKind::Seconds { field: |limits| &mut limits.session_dedup_window, range: DURATION_OR_ZERO_RANGE },
    },
    SettingRow {
        flag: "session-dedup-bytes",
        heading: SESSIONS,
        help: "Memory for recognizing repeated events, at 128 bytes per delivery. When it is full, the oldest are \
               forgotten early",
        default: None,
        reloadable: false,
        kind: SettingKind::Memory {
            field: |limits| &mut limits.session_dedup_bytes_max,
            min: |_, cores| cores << 12,
            why: "4096 bytes for each core",
        },
    },
    SettingRow {
        flag: "session-unmatched-bytes",
        heading: SESSIONS,
        help: "Disk space for the dead letters of events without a subscriber. When it is full, the tenant that holds \
               the most gets rate_limited, and other tenants' new letters replace its oldest",
        default: None,
        reloadable: false,
        kind: SettingKind::Bytes { field: |limits| &mut limits.session_unmatched_bytes_max, max: BYTES_MAX },
    },
];
