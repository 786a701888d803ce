//! The relay's command line, and the user's settings for it in `relay.toml`.

use toml::de::DeTable;

use super::SetupResult;
use super::arguments::parse_config;
use crate::client::installation::{Installation, SetupChoices, read_token};
use crate::client::user_files::{absolute_path_string, read_text};
use crate::ops::config::{Config, Host};
use crate::ops::origins::Origins;

pub(super) const INITIAL_TEXT: &str = "\
# Settings of the relay that `aep-relay setup` starts. `aep-relay generate config` lists them all.
# Run `aep-relay setup` after a change. That restarts the relay, and never rewrites this file.
cores = 1
";

/// The settings that the service's flags override, or with which the hooks could not reach the relay.
const FIXED_SETTINGS: [&str; 6] = ["port", "listen", "tls-cert", "token-file", "history", "data-dir"];

/// Returns the relay's arguments. Fails unless the file lets the relay start, and lets the hooks and the page reach it.
pub(super) fn relay_arguments(installation: &Installation, choices: &SetupChoices) -> SetupResult<Vec<String>> {
    let path = absolute_path_string(&installation.relay_config)?;
    let data = absolute_path_string(&installation.data)?;
    let text = read_text(&installation.relay_config).map_err(|error| format!("cannot read {path}: {error}"))?;
    let table = text.as_deref().and_then(|text| DeTable::parse(text).ok());
    let mut names = table.iter().flat_map(|table| table.get_ref().keys()).map(|key| key.get_ref().as_ref());
    if let Some(name) = names.find(|name: &&str| FIXED_SETTINGS.contains(name)) {
        return Err(format!("{path} sets {name}, but setup decides that; remove the line").into());
    }
    let own = ["--port", &choices.port.to_string(), "--history", "--data-dir", &data].map(str::to_owned);
    let file = ["--config".to_owned(), path.clone()];
    let token = ["--token-file".to_owned(), absolute_path_string(&installation.token)?];

    // Before the first run, the two files do not exist yet.
    let existing = [(text.is_some(), &file), (read_token(&installation.token).is_some(), &token)];
    let existing = existing.into_iter().filter(|(exists, _)| *exists).flat_map(|(_, flag)| flag.clone());
    let config =
        parse_config(&["aep-relay".to_owned()].into_iter().chain(own.clone()).chain(existing).collect::<Vec<_>>())?;
    check_config_suits_hooks_and_page(&config, choices).map_err(|problem| format!("{problem} in {path}"))?;
    // An inherited `AEP_HOST` must not open the relay, and a flag must not keep it open once the file closes it.
    let is_open = config.host.ip().is_unspecified();
    let host = if is_open { Vec::new() } else { vec!["--host".to_owned(), config.host.to_string()] };
    // The history keeps every session, so memory is only a cache.
    let cache = if config.is_explicitly_set("max-sessions") { vec![] } else { vec!["--max-sessions=500".to_owned()] };
    Ok([&file[..], &host, &own, &cache, &token].concat())
}

fn check_config_suits_hooks_and_page(config: &Config, choices: &SetupChoices) -> Result<(), String> {
    if !config.host.ip().is_unspecified() && config.host.ip() != Host::Localhost.ip() {
        return Err("the hooks connect to 127.0.0.1; set host to that or to 0.0.0.0".to_owned());
    }
    if !config.page {
        return Err("no question can be answered without the page; remove the setting page".to_owned());
    }
    for address in [choices.url().to_string()].iter().chain(&choices.link) {
        let origin = browser_origin(address);
        if matches!(config.origins, Origins::Listed(_)) && !config.origins.allows(origin.as_bytes()) {
            return Err(format!("the page at {address} cannot connect; add {origin} to origins"));
        }
    }
    Ok(())
}

/// Returns the `Origin` that a browser sends for a page at `address`.
fn browser_origin(address: &str) -> String {
    let origin = address.split('/').take(3).collect::<Vec<_>>().join("/").to_lowercase();
    let default_port = if origin.starts_with("https:") { ":443" } else { ":80" };
    origin.strip_suffix(default_port).unwrap_or(&origin).to_owned()
}
