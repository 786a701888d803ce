//! Reads the client settings from the relay's configuration file.
//!
//! The relay's own resolver does not suit here, because it fails if a file that the configuration names is unreadable.
//! `aep-load` must still know which relay is meant, and may not need that file.

use std::fs::File;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use toml::de::{DeTable, DeValue};

use aep_relay::internals::{read_and_decode, with_invisible_character};

const FILE_BYTES_MAX: u64 = 1 << 20;
const PORT_DEFAULT: &str = "8787";

/// The settings that a client command takes from the file in `AEP_CONFIG`.
#[derive(Debug, Default)]
pub(crate) struct ConfigFile {
    /// The relay that the file describes, unless it has no settings.
    pub(crate) url: Option<String>,
    pub(crate) token_file: Option<PathBuf>,
    pub(crate) tls_ca: Option<PathBuf>,
}

impl ConfigFile {
    /// Reads the file at `path`, and expands a leading `~` in its paths to `home`. Errors omit the file's values.
    pub(crate) fn read(path: &Path, home: Option<&Path>) -> Result<Self, String> {
        let text = File::open(path).and_then(|file| read_and_decode(file, FILE_BYTES_MAX));
        let text = text.map_err(|error| error.to_string())?;
        let table = DeTable::parse(&text)
            .map_err(|error| {
                let at = error.span().map(|span| span.start);
                with_invisible_character(format!("invalid TOML: {}", error.message()), &text, at)
            })?
            .into_inner();
        let path_setting = |name: &str| {
            let path = PathBuf::from(setting(&table, name)?);
            let expanded = home.zip(path.strip_prefix("~").ok()).map(|(home, rest)| home.join(rest));
            Some(expanded.unwrap_or(path))
        };
        Ok(Self {
            url: (!table.is_empty()).then(|| relay_url(&table)),
            token_file: path_setting("token-file"),
            tls_ca: path_setting("tls-ca"),
        })
    }
}

fn setting(table: &DeTable<'_>, name: &str) -> Option<String> {
    match table.get(name)?.get_ref() {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => Some(number.to_string()),
        _ => None,
    }
}

/// Returns the URL at which a client on this machine reaches the relay that `table` configures.
fn relay_url(table: &DeTable<'_>) -> String {
    if let Some(socket) = setting(table, "listen") {
        return socket;
    }
    let scheme = if table.contains_key("tls-cert") { "https" } else { "http" };
    let host = setting(table, "host").unwrap_or_else(|| "127.0.0.1".into());
    let host = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) if address.is_unspecified() => "127.0.0.1".into(),
        Ok(IpAddr::V6(address)) => format!("[{address}]"),
        _ => host,
    };
    let port = setting(table, "port").unwrap_or_else(|| PORT_DEFAULT.into());
    format!("{scheme}://{host}:{port}")
}
