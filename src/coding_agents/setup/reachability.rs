//! Tests whether the relay can be reached at an address, as the watch page would reach it.

use std::thread;
use std::time::{Duration, Instant};

use crate::client::connection::{DEFAULT_TIMEOUT, connect_tcp};
use crate::client::health;
use crate::client::installation::{Installation, SetupChoices};
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::RelayLink;
use crate::ops::auth::Token;
use crate::ops::relay_url::RelayUrl;

/// A relay reads its history before it responds.
const START_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn is_port_in_use(port: u16) -> bool {
    connect_tcp(&[([127, 0, 0, 1], port).into()], DEFAULT_TIMEOUT).is_ok()
}

pub(super) fn invalid_token_message(installation: &Installation) -> String {
    format!(
        "{} is missing or does not hold a token. Without that file, `aep-relay setup` creates a new one",
        installation.token.display()
    )
}

/// Checks that `url` is a relay that requires `token` and accepts WebSockets. A server that does not respond like a
/// relay never receives the token.
pub(super) fn check_relay(url: &RelayUrl, token: &Token) -> Result<(), String> {
    let is_authorized = |link: &RelayLink| {
        let verdict = health::is_authorized(link).map_err(|error| error.to_string())?;
        verdict.ok_or_else(|| format!("{url} does not respond like a relay"))
    };
    let link = RelayLink::new(RelayAccess::new(url, Some(token)));
    if is_authorized(&link.without_token())? {
        return Err(format!("{url} is another relay, which requires no token"));
    }
    if !is_authorized(&link)? {
        return Err(format!("{url} refuses the token, so it is another relay or was started with an older token"));
    }
    let socket = link.open_websocket().map_err(|error| format!("{url} does not accept a WebSocket: {error}"))?;
    socket.close(DEFAULT_TIMEOUT);
    Ok(())
}

/// Waits for a relay that is starting, and checks it.
pub(super) fn wait_for_relay(choices: &SetupChoices, token: &Token) -> Result<(), String> {
    let deadline = Instant::now() + START_TIMEOUT;
    while !is_port_in_use(choices.port) && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(50));
    }
    check_relay(&choices.url(), token)
}

/// Checks the address that the user has given for a phone.
pub(super) fn check_phone_url(link: &str, choices: &SetupChoices, token: &Token) -> Result<(), String> {
    check_relay(&RelayUrl::parse(link)?, token).map_err(|why| {
        if why.contains("--tls-ca") {
            return why.replace("with --tls-ca", "in SSL_CERT_FILE");
        }
        format!(
            "the phone's address does not work from this machine: {why}. Make it forward HTTP and WebSocket to {}, for \
             example with `tailscale serve --bg {}`, or change it with `aep-relay setup --link URL`",
            choices.url(),
            choices.port
        )
    })
}
