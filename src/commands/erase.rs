//! `aep-relay erase`: erases a session with its live session, or all sessions with a prefix.
//!
//! Once the relay has erased a session, the copies that this machine's hooks have of it are removed too. A hook can
//! publish between those two steps, so the relay is then asked again.
//!
//! Invariant: the command succeeds only if nothing that it was asked to erase may remain. A closed output therefore
//! does not end it.

use std::collections::BTreeSet;
use std::error::Error;
use std::io::Write;

use crate::cli::EraseCommand;
use crate::client::concurrent_reads::retry_while_throttled;
use crate::client::connection::DEFAULT_TIMEOUT;
use crate::client::error::LinkError;
use crate::client::http_client::percent_encode;
use crate::client::print_notice;
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::RelayLink;
use crate::client::terminal_escaping::escape_unprintable;
use crate::coding_agents::hook::erasure::selection::{ErasedSessions, LocalCopy};
use crate::ops::config::Config;
use crate::ops::relay_url::RelayUrl;
use crate::wire::json::{Kind, Value, value_at};

/// How often the sessions of a prefix are listed and erased. If more appear after that, the command fails.
const ROUNDS_MAX: usize = 5;

/// Addresses what a cell still has of a key that it no longer owns.
pub(super) const OLD_COPY: &str = "&old_copy=1";

const NO_LIST: &str = "the relay's response has no list of names";

/// The statuses that can depend on the session: a missing grant, a long name, or a copy in an unused history.
const NAME_REFUSALS: [u16; 4] = [403, 414, 431, 501];

enum Outcome {
    Erased,
    /// The relay had no events of the session or of its live session.
    Absent,
    Refused(String),
}

#[derive(Default)]
pub(super) struct NameList {
    /// A cluster can list a name on several pages.
    pub(super) names: BTreeSet<String>,
    /// Why the relay may have further sessions with the prefix.
    pub(super) omission: Option<String>,
}

/// What an erasure removes.
#[derive(Clone, Copy)]
enum Copies<'a> {
    /// The sessions of the relay at this URL, and what this machine's hooks have of them.
    All(&'a RelayUrl),
    /// Only a cell's old copy. The sessions may continue in another cell, so hooks keep their state.
    Old,
}

impl Copies<'_> {
    fn parameter(self) -> &'static str {
        if matches!(self, Self::Old) { OLD_COPY } else { "" }
    }
}

pub(super) fn run(command: &EraseCommand, config: &Config, out: &mut dyn Write) -> Result<u8, Box<dyn Error>> {
    let url = &command.relay.url;
    let link = RelayLink::new(RelayAccess::find_with_localhost_alias(url, config));
    let copies = if command.old_copy { Copies::Old } else { Copies::All(url) };
    match (&command.prefix, &command.session) {
        (Some(prefix), _) => erase_prefix(&link, copies, prefix, out)?,
        (None, session) => erase_named(&link, copies, session.as_deref().unwrap_or_default(), out)?,
    }
    Ok(0)
}

/// Erases the sessions with `prefix` from a cell that does not own them.
pub(super) fn erase_old_copy(link: &RelayLink, prefix: &str, out: &mut dyn Write) -> Result<(), String> {
    erase_prefix(link, Copies::Old, prefix, out)
}

/// Erases a session. The relay erases its live session in the same request.
fn erase_named(link: &RelayLink, copies: Copies<'_>, session: &str, out: &mut dyn Write) -> Result<(), String> {
    let outcome = match copies {
        Copies::All(url) => erase_with_local_copies(link, url, session)?,
        Copies::Old => erase_session(link, session, OLD_COPY)?,
    };

    match outcome {
        Outcome::Erased => {
            print_erased(out, session);
            Ok(())
        }
        Outcome::Absent => {
            let advice =
                if session.contains('*') { "a * matches only itself, so use --prefix" } else { "check its name" };
            Err(format!("the relay has no events of the session {}; {advice}", escape_unprintable(session)))
        }
        Outcome::Refused(error) => Err(error),
    }
}

fn erase_with_local_copies(link: &RelayLink, url: &RelayUrl, session: &str) -> Result<Outcome, String> {
    let outcome = erase_session(link, session, "")?;
    if matches!(outcome, Outcome::Refused(_)) {
        return Ok(outcome);
    }

    let local = ErasedSessions { url, names: BTreeSet::from([session]), prefix: None }.remove_local_copies()?;
    if local == LocalCopy::None {
        return Ok(outcome);
    }
    Ok(match erase_session(link, session, "")? {
        Outcome::Absent if local == LocalCopy::Removed => Outcome::Erased,
        Outcome::Absent => outcome,
        repeated => repeated,
    })
}

fn erase_prefix(link: &RelayLink, copies: Copies<'_>, prefix: &str, out: &mut dyn Write) -> Result<(), String> {
    let may_remain = |why: &str| format!("sessions may remain: {}", escape_unprintable(why));
    let list = || list_names(link, prefix, copies.parameter(), |_| {}).map_err(|error| may_remain(&error.to_string()));

    let mut listed = list()?;
    if listed.names.is_empty() && listed.omission.is_none() {
        print_notice(&format!("no session begins with {prefix}"));
    }

    for _ in 0..ROUNDS_MAX {
        erase_listed(link, copies, prefix, &listed, out)?;
        listed = list()?;
        if listed.names.is_empty() {
            return listed.omission.map_or(Ok(()), |why| Err(may_remain(&why)));
        }
    }

    let first = listed.names.first().map_or("a session", String::as_str);
    Err(may_remain(&format!("{first} is still listed after {ROUNDS_MAX} rounds; stop its publishers and erase again")))
}

/// Erases the listed sessions. If the relay refuses one, this erases the others before it fails.
fn erase_listed(
    link: &RelayLink,
    copies: Copies<'_>,
    prefix: &str,
    listed: &NameList,
    out: &mut dyn Write,
) -> Result<(), String> {
    let parameters = format!("&wait=0{}", copies.parameter());
    let (mut erased, mut refusal) = (Vec::new(), None);
    // In descending order, a live session precedes its session. A request that finds nothing would cost a sync.
    for name in listed.names.iter().rev() {
        match erase_session(link, name, &parameters)? {
            Outcome::Erased | Outcome::Absent => erased.push(name),
            Outcome::Refused(error) => _ = refusal.get_or_insert(error),
        }
    }

    // This request confirms the others, which therefore share one rewrite of a stored history's names. It is sent even
    // for an empty list, because it also removes what an interrupted run has hidden but left in the files or in NATS.
    match erase_session(link, prefix, copies.parameter())? {
        Outcome::Erased | Outcome::Absent => erased.iter().rev().for_each(|name| print_erased(out, name)),
        Outcome::Refused(error) => _ = refusal.get_or_insert(error),
    }

    if let Copies::All(url) = copies {
        let names = erased.iter().map(|name| name.as_str()).collect();
        ErasedSessions { url, names, prefix: refusal.is_none().then_some(prefix) }.remove_local_copies()?;
    }
    refusal.map_or(Ok(()), Err)
}

/// Reads all pages before anything is erased, so that a round ends although sessions keep beginning. `parameters` is
/// appended to the query.
pub(super) fn list_names(
    link: &RelayLink,
    prefix: &str,
    parameters: &str,
    mut on_page: impl FnMut(Value<'_>),
) -> Result<NameList, LinkError> {
    let target = format!("/history?erasable=1&capture=none&limit=1000&prefix={}{parameters}", percent_encode(prefix));
    let mut list = NameList::default();
    let mut before = Some(String::new());

    while let Some(token) = before {
        let target = format!("{target}&before={}", percent_encode(&token));
        let text = retry_while_throttled(DEFAULT_TIMEOUT, || link.get(&target))?;
        // A serde type would refuse the whole page for one name with a lone surrogate.
        let member = |name| value_at(&text, 0)?.member(name);
        let word = |name| Some(member(name)?.string()?.into_owned());

        // A missing list must not count as an empty one, which would show that nothing remains.
        let omission = if member("names").is_some() { word("reason") } else { Some(NO_LIST.to_owned()) };
        list.omission = omission.or(list.omission);
        let names = member("names").into_iter().flat_map(|list| list.elements()).filter_map(|name| name.string());
        list.names.extend(names.filter(|name| name.starts_with(prefix)).map(String::from));
        before = word("next");
        value_at(&text, 0).into_iter().for_each(&mut on_page);
    }
    Ok(list)
}

/// Erases one session. `parameter` is appended to the query. Fails if further requests would probably fail too.
fn erase_session(link: &RelayLink, session: &str, parameter: &str) -> Result<Outcome, String> {
    let target = format!("/history?session={}{parameter}", percent_encode(session));
    let describe = |error| format!("cannot erase {}: {error}", escape_unprintable(session));

    match retry_while_throttled(DEFAULT_TIMEOUT, || link.delete(&target)) {
        Ok(response) => {
            let erased = value_at(&response, 0).and_then(|response| response.member("erased"));
            Ok(if erased.is_some_and(|erased| erased.kind == Kind::True) { Outcome::Erased } else { Outcome::Absent })
        }
        Err(error) => match &error {
            LinkError::Refused(refusal) if NAME_REFUSALS.contains(&refusal.status) => {
                Ok(Outcome::Refused(describe(error)))
            }
            _ => Err(describe(error)),
        },
    }
}

fn print_erased(out: &mut dyn Write, session: &str) {
    let _output_may_be_closed = writeln!(out, "erased {}", escape_unprintable(session));
}
