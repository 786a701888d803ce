//! The settings of the session transport.

use super::{COUNT_MAX, SESSION_HEARTBEATS, SESSIONS, SettingKind, SettingRow, TIMES, TIMES_OR_NEVER};
use crate::limits::{self, Limits};

/// The session transport's settings, in the order of the help text.
pub(super) const SESSION_ROWS: &[SettingRow] = &[
    SettingRow {
        flag: "sessions",
        chapter: SESSIONS,
        help: "Whether the session transport runs beside the activity relay: on or off",
        default: Some("default off"),
        reloadable: false,
        kind: SettingKind::Own("ON|OFF"),
    },
    SettingRow {
        flag: "data-dir",
        chapter: SESSIONS,
        help: "Directory of what must outlive the process; made if it does not exist",
        default: Some("default ./aep-relay-data"),
        reloadable: false,
        kind: SettingKind::Own("PATH"),
    },
    SettingRow {
        flag: "session-types",
        chapter: SESSIONS,
        help: "Event types that are taken: standard, or open to any dotted name",
        default: Some("default standard"),
        reloadable: false,
        kind: SettingKind::Own("TYPES"),
    },
    SettingRow {
        flag: "session-max-open",
        chapter: SESSIONS,
        help: "Open sessions; one more is answered 503",
        default: None,
        reloadable: false,
        kind: SettingKind::Count { bound: |limits| &mut limits.open_sessions_max, most: limits::CONNECTIONS_MAX },
    },
    SettingRow {
        flag: "session-max-subscriptions",
        chapter: SESSIONS,
        help: "Subscriptions of one session; one more is rejected",
        default: None,
        reloadable: false,
        kind: SettingKind::Count { bound: |limits| &mut limits.session_subscriptions_max, most: COUNT_MAX },
    },
    SettingRow {
        flag: "session-max-pending",
        chapter: SESSIONS,
        help: "Tracked deliveries of one session that nobody has settled; one more is a dead letter at once",
        default: None,
        reloadable: false,
        kind: SettingKind::Count { bound: |limits| &mut limits.session_pending_max, most: COUNT_MAX },
    },
    SettingRow {
        flag: "session-heartbeat",
        chapter: SESSIONS,
        help: "Silence on a session's stream after which a comment goes out, unless its clients ask for another, 1 to 60",
        default: None,
        reloadable: false,
        kind: SettingKind::Seconds { bound: |limits| &mut limits.session_heartbeat, range: SESSION_HEARTBEATS },
    },
    SettingRow {
        flag: "session-grace-time",
        chapter: SESSIONS,
        help: "From the last stream or POST of a session to its end",
        default: None,
        reloadable: false,
        kind: SettingKind::Seconds { bound: |limits| &mut limits.session_grace_time, range: TIMES },
    },
    SettingRow {
        flag: "session-idle-time",
        chapter: SESSIONS,
        help: "From the last event of a session to its end, 0 for never",
        default: None,
        reloadable: false,
        kind: SettingKind::Seconds { bound: |limits| &mut limits.session_idle_time, range: TIMES_OR_NEVER },
    },
    SettingRow {
        flag: "session-recovery-time",
        chapter: SESSIONS,
        help: "How long clients may take to come back to their sessions after a restart",
        default: None,
        reloadable: false,
        kind: SettingKind::Seconds { bound: |limits| &mut limits.session_recovery_time, range: TIMES },
    },
    SettingRow {
        flag: "session-bytes",
        chapter: SESSIONS,
        help: "Memory of all sessions' logs and deliveries together; the largest log is trimmed",
        default: None,
        reloadable: false,
        kind: SettingKind::Memory {
            bound: |limits| &mut limits.session_bytes_max,
            least: Limits::session_bytes_min,
            why: "twice AEP_MAX_BODY for each core",
        },
    },
];
