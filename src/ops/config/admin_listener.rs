//! Reads the admin listener's settings.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::setting::{ConfigError, Settings, Source};
use super::token;
use crate::base::listen_address::{ListenAddress, unix_path};
use crate::ops::allowed_hosts::Hosts;
use crate::ops::auth::Token;

/// The admin listener's settings.
#[derive(Debug, Clone)]
pub(crate) struct AdminSettings {
    /// The address to listen on.
    pub address: ListenAddress,
    /// Maximum open connections.
    pub(crate) connections_max: usize,
    /// Allowed `Host` headers.
    pub hosts: Hosts,
    /// The highest capture level that the admin listener shows.
    pub capture: &'static str,
}

const ADDRESS_ACCEPTED: &str = "PORT (on 127.0.0.1), ADDRESS:PORT or unix:/PATH";
const CONNECTIONS_DEFAULT: usize = 64;
/// The maximum of `--admin-connections`. These connections count toward the process's file descriptor limit.
const CONNECTIONS_MAX: usize = 256;
const CAPTURES: [&str; 4] = ["none", "metadata", "redacted", "full"];

/// Returns the listener's settings if it is enabled, the admin token and the token's source. The admin port and token
/// must differ from the relay's. The token is returned separately because operator commands need it too.
pub(super) fn resolve_admin_settings(
    settings: &Settings<'_>,
    relay_token: Option<&Token>,
    relay_port: Option<u16>,
) -> Result<(Option<AdminSettings>, Option<Token>, Source), ConfigError> {
    let address = resolve_address(settings)?;
    let (token, source) = token::resolve_token_setting(settings, "AEP_ADMIN_TOKEN", "admin-token-file")?;
    let hosts = settings.parse_setting_with("admin-hosts", Hosts::ACCEPTED, Hosts::parse)?;
    let capture = settings.parse_setting_with("admin-capture", "none, metadata, redacted or full", |text| {
        CAPTURES.into_iter().find(|capture| capture.eq_ignore_ascii_case(text))
    })?;
    let connections_max = settings.read_count("admin-connections", CONNECTIONS_DEFAULT, 1..=CONNECTIONS_MAX)?;

    let Some(address) = address else { return Ok((None, token, source)) };
    if let ListenAddress::Inet(address) = &address
        && address.port() != 0
        && Some(address.port()) == relay_port
    {
        return Err(ConfigError::new("AEP_ADMIN uses the same port as AEP_PORT; choose another port"));
    }
    if token.is_none() && !address.is_local() {
        return Err(ConfigError::new(
            "AEP_ADMIN would be open to the network without a token; set AEP_ADMIN_TOKEN or use a loopback address",
        ));
    }
    if let (Some(own), Some(relay)) = (&token, relay_token)
        && own == relay
    {
        return Err(ConfigError::new(
            "AEP_ADMIN_TOKEN is the same as AEP_TOKEN, which every client has; choose a different admin token",
        ));
    }

    let ip = match &address {
        ListenAddress::Inet(address) => address.ip(),
        ListenAddress::Unix(_) => Ipv4Addr::LOCALHOST.into(),
    };
    let hosts = hosts.unwrap_or_default().with_host("localhost").with_listener_address(ip);
    let capture = capture.unwrap_or("metadata");
    Ok((Some(AdminSettings { address, connections_max, hosts, capture }), token, source))
}

pub(super) fn resolve_address(settings: &Settings<'_>) -> Result<Option<ListenAddress>, ConfigError> {
    settings.parse_setting_with("admin", ADDRESS_ACCEPTED, parse_address)
}

fn parse_address(text: &str) -> Option<ListenAddress> {
    let inet_address = match text.parse::<u16>() {
        Ok(port) => Some(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)),
        Err(_) => text.replace("localhost:", "127.0.0.1:").parse().ok(),
    };
    inet_address.map(ListenAddress::Inet).or_else(|| unix_path(text).map(|path| ListenAddress::Unix(path.into())))
}
