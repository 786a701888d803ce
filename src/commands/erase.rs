//! `aep-relay erase`: erases a session with its live session, or all sessions with a prefix.
//!
//! Invariant: the command succeeds only if nothing that it was asked to erase may remain. A closed output therefore
//! does not end it.

use std::error::Error;
use std::io::Write;

use crate::client::concurrent_reads::retry_while_throttled;
use crate::client::connection::DEFAULT_TIMEOUT;
use crate::client::error::LinkError;
use crate::client::http_client::percent_encode;
use crate::client::print_notice;
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::RelayLink;
use crate::client::terminal_escaping::escape_unprintable;
use crate::limits::LIVE_SUFFIX;
use crate::ops::config::{Config, EraseCommand};
use crate::wire::json::{Kind, value_at};

/// How often the sessions of a prefix are listed and erased. If more appear after that, the command fails.
const ROUNDS_MAX: usize = 5;

const OLDER_RELAY: &str = "this relay cannot list expired sessions; upgrade it";

#[derive(Default)]
struct NameList {
    names: Vec<String>,
    /// Why the relay may have further sessions with the prefix.
    omission: Option<String>,
}

pub(super) fn run(command: &EraseCommand, config: &Config, out: &mut dyn Write) -> Result<u8, Box<dyn Error>> {
    let link = RelayLink::new(RelayAccess::find_with_localhost_alias(&command.relay.url, config));
    match (&command.prefix, &command.session) {
        (Some(prefix), _) => erase_prefix(&link, prefix, out)?,
        (None, session) => erase_with_live_session(&link, session.as_deref().unwrap_or_default(), out)?,
    }
    Ok(0)
}

fn erase_with_live_session(link: &RelayLink, session: &str, out: &mut dyn Write) -> Result<(), String> {
    let live = (!session.ends_with(LIVE_SUFFIX)).then(|| format!("{session}{LIVE_SUFFIX}"));
    let mut was_found = false;
    for name in [session].into_iter().chain(live.as_deref()) {
        if erase_session(link, name, "")? {
            was_found = true;
            print_erased(out, name);
        }
    }

    if was_found {
        return Ok(());
    }
    let advice = if session.contains('*') { "a * matches only itself, so use --prefix" } else { "check its name" };
    Err(format!("the relay has no events of the session {}; {advice}", escape_unprintable(session)))
}

fn erase_prefix(link: &RelayLink, prefix: &str, out: &mut dyn Write) -> Result<(), String> {
    let may_remain = |why: &str| format!("sessions may remain: {}", escape_unprintable(why));
    let list = || list_names(link, prefix).map_err(|error| may_remain(&error.to_string()));

    let mut listed = list()?;
    if listed.names.is_empty() && listed.omission.is_none() {
        print_notice(&format!("no session begins with {prefix}"));
    }

    for _ in 0..ROUNDS_MAX {
        // A stored history rewrites all of its names before it confirms an erasure, so the last one confirms them all.
        // It is sent even for an empty list, because the files may hold sessions that an interrupted run has hidden.
        let parameter = if listed.omission.as_deref() == Some(OLDER_RELAY) { "" } else { "&wait=0" };
        // After a failure, a cluster may no longer list a session that NATS still has.
        let erased = listed.names.iter().try_for_each(|name| erase_session(link, name, parameter).map(drop));
        erased.map_err(|error| format!("{error}; erase that session by name, and then the prefix again"))?;
        erase_session(link, prefix, "")?;
        listed.names.iter().for_each(|name| print_erased(out, name));

        listed = list()?;
        if listed.names.is_empty() {
            return listed.omission.map_or(Ok(()), |why| Err(may_remain(&why)));
        }
    }

    let first = &listed.names[0];
    Err(may_remain(&format!("{first} is still listed after {ROUNDS_MAX} rounds; stop its publishers and erase again")))
}

/// Reads all pages before anything is erased, so that a round ends although sessions keep beginning.
fn list_names(link: &RelayLink, prefix: &str) -> Result<NameList, LinkError> {
    let target = format!("/history?erasable=1&capture=none&limit=1000&prefix={}", percent_encode(prefix));
    let mut list = NameList::default();
    let mut before = Some(String::new());

    while let Some(token) = before {
        let target = format!("{target}&before={}", percent_encode(&token));
        let text = retry_while_throttled(DEFAULT_TIMEOUT, || link.get(&target))?;
        // A serde type would refuse the whole page for one name with a lone surrogate.
        let member = |name| value_at(&text, 0)?.member(name);
        let word = |name| Some(member(name)?.string()?.into_owned());

        // A relay that ignores `erasable` and `prefix` sends its usual `sessions`.
        let omission = if member("names").is_some() { word("reason") } else { Some(OLDER_RELAY.to_owned()) };
        list.omission = omission.or(list.omission);
        let entries = member("names").or_else(|| member("sessions")).into_iter().flat_map(|list| list.elements());
        let names = entries.filter_map(|entry| entry.string().or_else(|| entry.member("session")?.string()));
        list.names.extend(names.filter(|name| name.starts_with(prefix)).map(String::from));
        before = word("next");
    }
    Ok(list)
}

/// Erases one session. Returns whether the relay had events of it. `parameter` is appended to the query.
fn erase_session(link: &RelayLink, session: &str, parameter: &str) -> Result<bool, String> {
    let target = format!("/history?session={}{parameter}", percent_encode(session));
    let response = retry_while_throttled(DEFAULT_TIMEOUT, || link.delete(&target))
        .map_err(|error| format!("cannot erase {}: {error}", escape_unprintable(session)))?;

    let erased = value_at(&response, 0).and_then(|response| response.member("erased"));
    Ok(erased.is_some_and(|erased| erased.kind == Kind::True))
}

fn print_erased(out: &mut dyn Write, session: &str) {
    let _output_may_be_closed = writeln!(out, "erased {}", escape_unprintable(session));
}
