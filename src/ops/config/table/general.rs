//! The table rows of the general settings and of the activity relay.

use std::time::Duration;

use super::{COUNT_MAX, DURATION_OR_ZERO_RANGE, DURATION_RANGE, SettingKind, SettingRow, ValueType};
use crate::limits::{self, FRAMING_BYTES, Limits};

/// The maximum of `head-bytes` and `hello-bytes`. Both messages are buffered whole.
const HEAD_BYTES_MAX: usize = 16 << 20;
/// The range of `--heartbeat`. Load balancers often close a connection that is idle for 30 seconds.
const HEARTBEAT_RANGE: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(25)];
/// The minimum of a buffer that must hold the largest message.
const LARGEST: fn(&Limits, usize) -> usize = |limits, _| limits.largest_message_bytes() + FRAMING_BYTES;
const LARGEST_WHY: &str = "AEP_MAX_BODY plus 65536 bytes of framing";

pub(super) const GENERAL_ROWS: &[SettingRow] = &[
    SettingRow {
        flag: "host",
        heading: "Listening",
        help: "IP address or host name to listen on. A name is resolved at startup, preferring IPv4",
        default: Some("default 127.0.0.1"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Address),
    },
    SettingRow {
        flag: "port",
        heading: "Listening",
        help: "Port to listen on; 0 picks a free port. A systemd socket unit overrides the address and port",
        default: Some("default 8787"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Port),
    },
    SettingRow {
        flag: "listen",
        heading: "Listening",
        help: "Listen on this Unix socket instead of a host and port",
        default: Some("default: none"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::UnixSocket),
    },
    SettingRow {
        flag: "cores",
        heading: "Listening",
        help: "Number of event-loop threads (cores), 1 to 64",
        default: Some("default: the available CPUs, or fewer if --memory requires it"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Count),
    },
    SettingRow {
        flag: "session-affinity",
        heading: "Listening",
        help: "Save CPU time by moving up to four connections per session to that session's core, and consumers with \
               the same filter to shared cores in groups of up to 32. Has no effect in a cluster",
        default: None,
        reloadable: true,
        kind: SettingKind::Switch { field: |limits| &mut limits.session_affinity },
    },
    SettingRow {
        flag: "io-uring",
        heading: "Listening",
        help: "Batch socket writes with io_uring (Linux 6.1 or later): auto, on or off. auto avoids io_uring under a \
               seccomp filter, which could kill the process",
        default: Some("default auto"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Text("MODE")),
    },
    SettingRow {
        flag: "sendfile",
        heading: "Listening",
        help: "Send large broadcasts with sendfile (Linux), so that they are not copied for each consumer: auto, on or \
               off. auto means on unless a seccomp filter could kill the process for that call",
        default: Some("default off"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Text("MODE")),
    },
    SettingRow {
        flag: "max-connections",
        heading: "Listening",
        help: "Maximum open connections. Further clients get 503, except on /healthz and /metrics. Tokens that may \
               publish or send commands have an additional reserve",
        default: Some("default: 100000, scaled with --memory, or fewer if the open-file limit requires it"),
        reloadable: false,
        kind: SettingKind::Count { field: |limits| &mut limits.connections_max, max: limits::CONNECTIONS_MAX },
    },
    SettingRow {
        flag: "token-file",
        heading: "Access",
        help: "File that holds the bearer token. Without a token, any local program can publish and read, and control commands are refused",
        default: Some("default: the token in AEP_TOKEN"),
        reloadable: true,
        kind: SettingKind::Custom(ValueType::Path),
    },
    SettingRow {
        flag: "require-token",
        heading: "Access",
        help: "Refuse to start without a token or an [auth] table. An empty AEP_TOKEN counts as no token. Set it to off to serve the network without authentication",
        default: Some("default: on if other machines can reach the address"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Switch),
    },
    SettingRow {
        flag: "post-commands",
        heading: "Access",
        help: "Accept control commands in POST /events. Publishing a copied history then repeats its commands",
        default: None,
        reloadable: true,
        kind: SettingKind::Switch { field: |limits| &mut limits.post_commands },
    },
    SettingRow {
        flag: "origins",
        heading: "Access",
        help: "Browser origins allowed to use the relay: *, or a comma-separated list such as \
               https://a.example,http://localhost:3000. Others get 403",
        default: Some("default: * with authentication, otherwise only local pages and apps"),
        reloadable: true,
        kind: SettingKind::Custom(ValueType::OriginList),
    },
    SettingRow {
        flag: "hosts",
        heading: "Access",
        help: "Allowed Host headers, to prevent DNS rebinding: comma-separated names or addresses without ports. The listen address is always allowed. Other hosts get 421",
        default: Some("default: local names if the relay is on loopback without authentication or TLS, otherwise any"),
        reloadable: true,
        kind: SettingKind::Custom(ValueType::HostList),
    },
    SettingRow {
        flag: "buffer",
        heading: "Replay",
        help: "Events kept per session for replay. The earliest by epoch and sequence number is evicted first",
        default: None,
        reloadable: true,
        kind: SettingKind::Count { field: |limits| &mut limits.buffer_events_max, max: COUNT_MAX },
    },
    SettingRow {
        flag: "max-sessions",
        heading: "Replay",
        help: "Sessions kept in memory for replay, as far as --buffer-bytes allows. The least recently written \
               session is evicted first. If set, it also replaces the limit of 500 sessions in a WebSocket's closing \
               message",
        default: Some("default: 10000"),
        reloadable: true,
        kind: SettingKind::Count { field: |limits| &mut limits.sessions_max, max: COUNT_MAX },
    },
    SettingRow {
        flag: "buffer-bytes",
        heading: "Replay",
        help: "Memory for replay buffers, at least four times --max-body per core. When it is full, the least \
               recently written sessions are evicted",
        default: None,
        reloadable: false,
        kind: SettingKind::Memory {
            field: |limits| &mut limits.replay_bytes_max,
            min: |limits, cores| Limits::replay_bytes_min(cores, limits.body_bytes_max),
            why: "four times AEP_MAX_BODY for each core",
        },
    },
    SettingRow {
        flag: "max-from",
        heading: "Replay",
        help: "Maximum sessions that one subscription can resume. Longer lists are refused",
        default: Some("default: --max-sessions"),
        reloadable: true,
        kind: SettingKind::CountLike {
            field: |limits| &mut limits.from_positions_max,
            other: |limits| limits.sessions_max,
        },
    },
    SettingRow {
        flag: "validate",
        heading: "Requests",
        help: "Validation of activity events: compatible accepts what the reference relay accepts, strict enforces \
               the specification",
        default: Some("default compatible"),
        reloadable: true,
        kind: SettingKind::Custom(ValueType::Text("MODE")),
    },
    SettingRow {
        flag: "max-body",
        heading: "Requests",
        help: "Maximum size of a decompressed POST body or WebSocket message, up to 1 GiB. Larger ones get 413 or \
               close code 1009",
        default: None,
        reloadable: true,
        kind: SettingKind::Bytes { field: |limits| &mut limits.body_bytes_max, max: limits::MESSAGE_BYTES_MAX },
    },
    SettingRow {
        flag: "max-batch",
        heading: "Requests",
        help: "Maximum events in one NDJSON batch. Larger batches get 413",
        default: None,
        reloadable: true,
        kind: SettingKind::Count { field: |limits| &mut limits.batch_events_max, max: COUNT_MAX },
    },
    SettingRow {
        flag: "head-bytes",
        heading: "Requests",
        help: "Maximum size of the request line and headers. Larger requests get 414 or 431. More than 100 headers \
               get 431",
        default: None,
        reloadable: true,
        kind: SettingKind::Bytes { field: |limits| &mut limits.head_bytes_max, max: HEAD_BYTES_MAX },
    },
    SettingRow {
        flag: "head-time",
        heading: "Requests",
        help: "Timeout for a TLS handshake, and for request headers from their first byte. Slower requests get 408",
        default: None,
        reloadable: true,
        kind: SettingKind::Seconds { field: |limits| &mut limits.head_time, range: DURATION_RANGE },
    },
    SettingRow {
        flag: "body-time",
        heading: "Requests",
        help: "Time allowed for receiving a body or WebSocket message. After it, a client that sends under 1 KiB/s \
               gets 408 or close code 1008",
        default: None,
        reloadable: true,
        kind: SettingKind::Seconds { field: |limits| &mut limits.body_time, range: DURATION_RANGE },
    },
    SettingRow {
        flag: "idle-time",
        heading: "Requests",
        help: "Close an HTTP connection after this long without a request",
        default: None,
        reloadable: true,
        kind: SettingKind::Seconds { field: |limits| &mut limits.keep_alive_time, range: DURATION_RANGE },
    },
    SettingRow {
        flag: "heartbeat",
        heading: "Streams and WebSockets",
        help: "Send a keep-alive comment on an event stream after this much silence, 1 to 25 seconds",
        default: None,
        reloadable: true,
        kind: SettingKind::Seconds { field: |limits| &mut limits.heartbeat_interval, range: HEARTBEAT_RANGE },
    },
    SettingRow {
        flag: "compression",
        heading: "Streams and WebSockets",
        help: "Compress event streams (gzip) and WebSockets (permessage-deflate) for clients that offer it",
        default: None,
        reloadable: false,
        kind: SettingKind::Switch { field: |limits| &mut limits.compression },
    },
    SettingRow {
        flag: "compressors",
        heading: "Streams and WebSockets",
        help: "Maximum distinct subscriptions per core that get a shared compressor. Other subscriptions compress \
               less well",
        default: None,
        reloadable: false,
        kind: SettingKind::Count { field: |limits| &mut limits.compressors_max, max: 4096 },
    },
    SettingRow {
        flag: "write-delay",
        heading: "Streams and WebSockets",
        help: "Shortest time between two writes of events to one consumer, 0 to 5 seconds. Urgent events are never delayed",
        default: None,
        reloadable: true,
        kind: SettingKind::Seconds {
            field: |limits| &mut limits.write_delay,
            range: [Duration::ZERO, Duration::from_secs(5)],
        },
    },
    SettingRow {
        flag: "hello-time",
        heading: "Streams and WebSockets",
        help: "Timeout for a WebSocket client's first message (hello)",
        default: None,
        reloadable: true,
        kind: SettingKind::Seconds { field: |limits| &mut limits.hello_time, range: DURATION_RANGE },
    },
    SettingRow {
        flag: "hello-bytes",
        heading: "Streams and WebSockets",
        help: "Maximum size of a WebSocket client's first message (hello). A larger one closes the connection",
        default: None,
        reloadable: true,
        kind: SettingKind::Bytes { field: |limits| &mut limits.hello_bytes_max, max: HEAD_BYTES_MAX },
    },
    SettingRow {
        flag: "max-subscriptions",
        heading: "Streams and WebSockets",
        help: "Maximum subscriptions per WebSocket. Further ones are refused",
        default: None,
        reloadable: true,
        kind: SettingKind::Count { field: |limits| &mut limits.subscriptions_per_connection_max, max: COUNT_MAX },
    },
    SettingRow {
        flag: "max-claims",
        heading: "Streams and WebSockets",
        help: "Maximum sessions for which one agent's WebSocket receives commands. Above it, the oldest claim is \
               dropped",
        default: None,
        reloadable: true,
        kind: SettingKind::Count { field: |limits| &mut limits.claims_per_connection_max, max: COUNT_MAX },
    },
    SettingRow {
        flag: "max-scalars",
        heading: "Streams and WebSockets",
        help: "Maximum values in one filter. Larger filters are refused",
        default: None,
        reloadable: true,
        kind: SettingKind::Count { field: |limits| &mut limits.filter_scalars_max, max: COUNT_MAX },
    },
    SettingRow {
        flag: "memory",
        heading: "Memory",
        help: "Total memory budget. Memory and connection limits that you have not set are scaled to fit it",
        default: Some("default: 75% of the smallest of RAM, the cgroup limit and ulimit -v"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Bytes),
    },
    SettingRow {
        flag: "queue-bytes",
        heading: "Memory",
        help: "Maximum bytes queued for one connection. When its queue is full, a consumer with a cursor catches up \
               from retained events. Other consumers lose debug and info events, and are disconnected if a more \
               severe event does not fit",
        default: Some("default: the minimum, which is the largest message plus 64 KiB"),
        reloadable: false,
        kind: SettingKind::Memory { field: |limits| &mut limits.write_queue_bytes_max, min: LARGEST, why: LARGEST_WHY },
    },
    SettingRow {
        flag: "backlog-bytes",
        heading: "Memory",
        help: "Maximum total bytes queued for slow consumers. Above it, those with the largest and most stalled \
               backlogs are disconnected",
        default: None,
        reloadable: false,
        kind: SettingKind::Memory {
            field: |limits| &mut limits.backlog_bytes_max,
            min: |limits, _| limits.write_queue_bytes_max,
            why: "AEP_QUEUE_BYTES",
        },
    },
    SettingRow {
        flag: "delivery-bytes",
        heading: "Memory",
        help: "Memory per core for events that are being delivered",
        default: None,
        reloadable: false,
        kind: SettingKind::Memory { field: |limits| &mut limits.delivery_bytes_max, min: LARGEST, why: LARGEST_WHY },
    },
    SettingRow {
        flag: "receive-bytes",
        heading: "Memory",
        help: "Memory for partly received requests and messages. Complete ones that wait to be processed may take as \
               much again. When either is full, uploads over 16 KiB wait for --body-time, then get 503 or close code 1013",
        default: None,
        reloadable: false,
        kind: SettingKind::Memory {
            field: |limits| &mut limits.receiving_bytes_max,
            min: |limits, _| limits.largest_message_bytes(),
            why: "AEP_MAX_BODY",
        },
    },
    SettingRow {
        flag: "subscription-bytes",
        heading: "Memory",
        help: "Memory for subscriptions, hello messages and command routing. When it is full, new subscriptions and \
               hello messages over 1 KiB are refused, and agents can stop receiving commands for older sessions",
        default: None,
        reloadable: false,
        kind: SettingKind::Memory {
            field: |limits| &mut limits.subscription_bytes_max,
            min: |limits, _| limits.body_bytes_max,
            why: "AEP_MAX_BODY",
        },
    },
    SettingRow {
        flag: "config",
        heading: "Operation",
        help: "TOML configuration file, with the flag names as keys",
        default: Some("default: none"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Text("FILE")),
    },
    SettingRow {
        flag: "reload-socket",
        heading: "Operation",
        help: "Unix socket on which `aep-relay reload --socket` requests a reload. Only the relay's user and root can \
               connect. An embedded relay ignores it",
        default: Some("default: none"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Path),
    },
    SettingRow {
        flag: "drain-time",
        heading: "Operation",
        help: "Timeout for a graceful shutdown (drain), after which the relay exits with status 1. Clients get one \
               more second to confirm the close",
        default: None,
        reloadable: true,
        kind: SettingKind::Seconds { field: |limits| &mut limits.drain_time, range: DURATION_RANGE },
    },
    SettingRow {
        flag: "drain-delay",
        heading: "Operation",
        help: "At shutdown, keep serving this long while /readyz fails, so that load balancers can react",
        default: None,
        kind: SettingKind::Seconds { field: |limits| &mut limits.drain_delay, range: DURATION_OR_ZERO_RANGE },
        reloadable: false,
    },
    SettingRow {
        flag: "drain-spread",
        heading: "Operation",
        help: "At shutdown, disconnect clients gradually over this time. 0 disconnects all at once",
        default: None,
        kind: SettingKind::Seconds { field: |limits| &mut limits.drain_spread, range: DURATION_OR_ZERO_RANGE },
        reloadable: false,
    },
    SettingRow {
        flag: "retry-spread",
        heading: "Operation",
        help: "Clients disconnected by an operator or a gradual shutdown are asked to wait 0.5 s plus a random time \
               up to this value. Consumers with a cursor are asked at every shutdown",
        default: None,
        kind: SettingKind::Seconds { field: |limits| &mut limits.retry_spread, range: DURATION_RANGE },
        reloadable: false,
    },
    SettingRow {
        flag: "snapshot",
        heading: "Operation",
        help: "Save the replay buffers to this file (mode 0600) at shutdown and restore them at startup",
        default: Some("default: none"),
        kind: SettingKind::Custom(ValueType::Path),
        reloadable: false,
    },
    SettingRow {
        flag: "metrics",
        heading: "Operation",
        help: "Serve Prometheus metrics at /metrics",
        default: Some("default on"),
        reloadable: true,
        kind: SettingKind::Custom(ValueType::Switch),
    },
    SettingRow {
        flag: "metrics-token-file",
        heading: "Operation",
        help: "File that holds a token for Prometheus, which reads /metrics on either listener and nothing else. It \
               must differ from all other tokens",
        default: Some("default: the token in AEP_METRICS_TOKEN"),
        kind: SettingKind::Custom(ValueType::Path),
        reloadable: true,
    },
    SettingRow {
        flag: "page",
        heading: "Operation",
        help: "Serve the watch page at / and the browser client at /client.js and /answers.js",
        default: Some("default on"),
        kind: SettingKind::Custom(ValueType::Switch),
        reloadable: true,
    },
    SettingRow {
        flag: "log",
        heading: "Operation",
        help: "Log level (error, warn, info, debug, trace or off), or a filter such as warn,aep_relay::engine=debug. \
               A filter's default level is info",
        default: Some("default info"),
        reloadable: true,
        kind: SettingKind::Custom(ValueType::Text("FILTER")),
    },
    SettingRow {
        flag: "log-format",
        heading: "Operation",
        help: "Log format: text, or json for one object per line. NO_COLOR turns off colours on a terminal",
        default: Some("default text"),
        kind: SettingKind::Custom(ValueType::Text("FORMAT")),
        reloadable: false,
    },
    SettingRow {
        flag: "admin",
        heading: "Admin listener",
        help: "Serve the admin page and API at PORT (on 127.0.0.1), ADDRESS:PORT or unix:/PATH (mode 0600)",
        default: Some("default: disabled"),
        kind: SettingKind::Custom(ValueType::Address),
        reloadable: false,
    },
    SettingRow {
        flag: "admin-token-file",
        heading: "Admin listener",
        help: "File that holds the admin token, which must differ from the client token. Without one, the admin listener is read-only, and must use a Unix socket or a loopback address, where reading needs the client token",
        default: Some("default: the token in AEP_ADMIN_TOKEN"),
        kind: SettingKind::Custom(ValueType::Path),
        reloadable: true,
    },
    SettingRow {
        flag: "admin-hosts",
        heading: "Admin listener",
        help: "Comma-separated Host names that the admin listener allows besides localhost and its IP addresses. \
               Others get 421",
        default: Some("default: none"),
        kind: SettingKind::Custom(ValueType::HostList),
        reloadable: false,
    },
    SettingRow {
        flag: "admin-capture",
        heading: "Admin listener",
        help: "Highest capture level (amount of event content) that the admin listener shows: none, metadata, redacted or full",
        default: Some("default metadata"),
        kind: SettingKind::Custom(ValueType::Text("LEVEL")),
        reloadable: false,
    },
    SettingRow {
        flag: "admin-connections",
        heading: "Admin listener",
        help: "Maximum admin connections, counted separately from client connections",
        default: Some("default 64"),
        kind: SettingKind::Custom(ValueType::Count),
        reloadable: false,
    },
];
