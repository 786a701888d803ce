//! The limits for each principal and each client address.

use super::{SettingKind, SettingRow, ValueType};
use crate::ops::auth_settings::{ClientLimits, PrincipalLimits};
use crate::ops::config::setting::{ConfigError, Settings};
use crate::ops::trusted_proxies::TrustedProxies;

const LIMIT_MAX: usize = PrincipalLimits::EVENTS_MAX;
/// Lets about 20 viewers behind one address join per second, with 50 events of 1 KiB each.
const ANONYMOUS_READ_RATE: usize = 1 << 20;

pub(super) const CLIENT_ROWS: &[SettingRow] = &[
    SettingRow {
        reloadable: true,
        ..limit_row(
            "principal-connections",
            "Maximum streams and WebSockets per named token or JWT subject. Further connections get 429",
        )
    },
    limit_row(
        "address-connections",
        "Maximum streams and WebSockets per client IP address. Further connections get 429",
    ),
    SettingRow {
        reloadable: true,
        ..limit_row(
            "principal-rate",
            "Maximum events published per second per named token or JWT subject. Above it, a POST gets 429 and a \
             WebSocket is throttled",
        )
    },
    SettingRow {
        reloadable: true,
        kind: SettingKind::Custom(ValueType::BytesPerSecond),
        ..limit_row(
            "principal-byte-rate",
            "Maximum bytes published per second per named token or JWT subject. Above it, a POST gets 429 and a \
             WebSocket is throttled",
        )
    },
    SettingRow {
        reloadable: true,
        kind: SettingKind::Custom(ValueType::BytesPerSecond),
        ..limit_row(
            "principal-read-rate",
            "Maximum bytes of replays and /history pages per second per named token or JWT subject. Above it, a \
             replay is paced and a page gets 429. Live delivery is not limited",
        )
    },
    SettingRow {
        reloadable: true,
        default: Some("default 1MiB"),
        kind: SettingKind::Custom(ValueType::BytesPerSecond),
        ..limit_row(
            "anonymous-read-rate",
            "Maximum bytes of replays and /history pages per second for the [auth.anonymous] clients of one IP \
             address. Above it, a replay is paced and a page gets 429. Live delivery is not limited",
        )
    },
    SettingRow {
        default: Some("default: none"),
        kind: SettingKind::Custom(ValueType::NetworkList),
        ..limit_row(
            "trusted-proxies",
            "Proxies whose X-Forwarded-For header is trusted: comma-separated IP addresses, CIDR networks, or \
             unix for Unix socket peers",
        )
    },
    SettingRow {
        default: Some("default off"),
        kind: SettingKind::Custom(ValueType::Switch),
        ..limit_row(
            "proxy-protocol",
            "Read the client's address from a PROXY protocol header (version 1 or 2) on connections from \
             --trusted-proxies",
        )
    },
];

const fn limit_row(flag: &'static str, help: &'static str) -> SettingRow {
    let default = Some("default: unlimited");
    SettingRow {
        flag,
        heading: "Limits per client",
        help,
        default,
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Count),
    }
}

pub(in crate::ops::config) fn resolve_client_limits(settings: &Settings<'_>) -> Result<ClientLimits, ConfigError> {
    let limit = |flag| {
        settings.find_by_precedence(flag).map(|_| settings.read_count(flag, LIMIT_MAX, 1..=LIMIT_MAX)).transpose()
    };

    let mut proxies = settings
        .parse_setting_with("trusted-proxies", TrustedProxies::ACCEPTED, TrustedProxies::parse)?
        .unwrap_or_default();
    proxies.use_proxy_protocol = settings.read_switch("proxy-protocol", false)?;
    if proxies.use_proxy_protocol && proxies.is_empty() {
        return Err(ConfigError::new(
            "AEP_PROXY_PROTOCOL also needs AEP_TRUSTED_PROXIES: the load balancer's addresses",
        ));
    }

    let read_rate = |flag, default| settings.read_size(flag, default, 1..=PrincipalLimits::BYTES_MAX, "");
    let byte_rate = |flag| settings.find_by_precedence(flag).map(|_| read_rate(flag, 1)).transpose();
    Ok(ClientLimits {
        address_connections: limit("address-connections")?,
        anonymous_read_bytes: read_rate("anonymous-read-rate", ANONYMOUS_READ_RATE)?,
        principal: PrincipalLimits {
            events: limit("principal-rate")?,
            bytes: byte_rate("principal-byte-rate")?,
            read_bytes: byte_rate("principal-read-rate")?,
            connections: limit("principal-connections")?,
            backpressure: None,
        },
        proxies,
    })
}
