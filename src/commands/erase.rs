//! `aep-relay erase SESSION`: erases a session from a relay's memory and disk.

use std::error::Error;
use std::io::Write;

use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::RelayLink;
use crate::client::terminal_escaping::escape_unprintable;
use crate::ops::config::{Config, EraseCommand};
use crate::wire::json::{Kind, value_at};

pub(super) fn run(command: &EraseCommand, config: &Config, out: &mut dyn Write) -> Result<u8, Box<dyn Error>> {
    let query: String = form_urlencoded::byte_serialize(command.session.as_bytes()).collect();
    let link = RelayLink::new(RelayAccess::find_with_localhost_alias(&command.relay.url, config));
    let response = link.delete(&format!("/history?session={query}"))?;
    let erased = value_at(&response, 0).and_then(|response| response.member("erased"));
    let session = escape_unprintable(&command.session);
    if erased.is_none_or(|erased| erased.kind != Kind::True) {
        return Err(format!("the relay has no events of the session {session}; check its name").into());
    }
    writeln!(out, "erased {session}")?;
    Ok(0)
}
