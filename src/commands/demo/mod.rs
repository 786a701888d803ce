//! `aep-relay demo`: runs a relay on the loopback address with a generated token and simulated agents.

mod agents;
mod script;

use std::process::ExitCode;

use crate::client::installation::new_token;
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::RelayLink;
use crate::ops::auth::Token;
use crate::ops::config::Config;
use crate::ops::relay_url::RelayUrl;
use crate::server;

/// Serves until a signal arrives. `config` has the default host, because the command reads no setting for it.
pub(super) fn run(mut config: Config) -> ExitCode {
    let secret = new_token();
    let token = Token::parse(secret.as_bytes()).expect("32 hex digits are a valid token");
    config.token = Some(token.clone());
    server::run(config, |address| {
        let url = RelayUrl::from_listen_address(&address.to_string());
        let link = RelayLink::new(RelayAccess::new(&url, Some(&token)));
        agents::start(&link).map_err(|error| format!("cannot start the simulated agents: {error}"))?;
        // Browsers do not send the fragment of a URL, so the token appears in no request log.
        Ok(format!(
            "\nSimulated agents are running. Open the watch page:\n\n  {url}/#token={secret}&session=demo-coder\n\n\
             Or follow their events in another terminal:\n\n  AEP_TOKEN={secret} aep-relay tail --url {url}\n\n\
             Press Ctrl-C to stop. Nothing is stored.\n"
        ))
    })
}
