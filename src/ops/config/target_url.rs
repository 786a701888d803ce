//! Chooses the relay that a client or operator command connects to.
//!
//! The order is that of every setting: a flag (`--url` or `--port`), the URL variable, the configuration file, the
//! default. The server's address variables are not read, because Kubernetes sets `AEP_PORT` for its own purposes.

use super::setting::{ConfigError, Settings, Source};
use super::setting_scope::SettingScope;
use super::{PORT_DEFAULT, admin_listener, listen_address};
use crate::base::listen_address::ListenAddress;
use crate::ops::platform;
use crate::ops::relay_url::RelayUrl;

/// Returns what names the relay to connect to, unless it is the default. `argument` is the source of the URL argument.
pub(crate) fn url_source(argument: Option<Source>, settings: &Settings<'_>) -> Option<Source> {
    let (scope, settings) = (settings.scope(), settings.without_environment());
    let given = scope.relay_address_setting_names().iter().filter_map(|name| settings.find_by_precedence(name));
    argument.into_iter().chain(given.map(|setting| setting.source)).min_by_key(|source| *source != Source::Flag)
}

/// Replaces `url` if the command's address settings have a higher precedence than `url_source`.
pub(crate) fn resolve_url(
    url: &mut RelayUrl,
    url_source: Option<Source>,
    settings: &Settings<'_>,
) -> Result<(), ConfigError> {
    let (scope, settings) = (settings.scope(), &settings.without_environment());
    let given: Vec<_> =
        scope.relay_address_setting_names().iter().filter_map(|name| settings.find_by_precedence(name)).collect();
    let flags: Vec<&str> = given.iter().filter(|of| of.source == Source::Flag).map(|of| of.name.as_str()).collect();
    let conflict = |one, other| {
        ConfigError::new(format!("{one} and {other} both name the relay to connect to; remove one of them"))
    };
    match (flags.as_slice(), url_source) {
        ([flag, ..], Some(Source::Flag)) => return Err(conflict(flag, "the URL")),
        ([flag, .., "--listen"], _) => return Err(conflict(flag, "--listen")),
        ([], _) if url_source.is_some() || given.is_empty() => return Ok(()),
        _ => {}
    }

    let address = if scope == SettingScope::Operator {
        admin_listener::resolve_address(settings)?
    } else {
        let (socket, host) = listen_address(settings)?;
        // `--host` and `--port` override a socket that the file names.
        match socket {
            Some(path) if matches!(flags.as_slice(), [] | ["--listen"]) => Some(ListenAddress::Unix(path)),
            _ => Some(ListenAddress::Inet((host.ip(), settings.read_port("port", PORT_DEFAULT)?).into())),
        }
    };

    if let Some(address) = address {
        let tls = if scope == SettingScope::Operator {
            settings.read_switch("admin-tls", false)?
        } else {
            settings.find_by_precedence("tls-cert").is_some()
        };
        *url = RelayUrl::from_listen_address(&platform::local_address_of(address).to_string()).with_tls(tls);
    }
    Ok(())
}
