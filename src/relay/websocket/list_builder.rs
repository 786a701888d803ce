//! Builds one core's part of the roster (protocol §6.7) or of `GET /connections` (§4), over several event loop
//! iterations.
//!
//! Each list takes two passes. The first measures every connection's entries ([`SizeHistogram`]). The second writes them,
//! oldest claims first, up to the same byte limit for each connection. A pass stops when its budget is spent, and
//! resumes by connection slot and claim number.
//!
//! If a token's grants name so few claims that one step can find them in the index, a pass visits only those.
//!
//! Invariants: if a connection closes between two steps, its partly written entries are removed. A part never exceeds
//! its size limit, even if claims were added after the first pass.

use std::collections::VecDeque;

use crate::engine::service::{ConnId, CoreId};
use crate::limits::LISTED_NAME_BYTES_MAX;
use crate::protocol::conn_map::ConnMap;
use crate::wire::json;

use crate::relay::filter::grants::GrantList;
use crate::relay::mail::connection_list::{ListKind, ListPart, ListPartRequest};
use crate::relay::mail::list_size_limit::SizeHistogram;
use crate::relay::websocket::claim_index::{ClaimIndex, ClaimSelection};
use crate::relay::websocket::hello::{ListEntryTemplate, WebSocketClient};

/// One unit of work is a connection, a claim, or this many bytes.
const BYTES_PER_WORK_UNIT: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct ListPartQueue {
    asked: VecDeque<ListPartBuilder>,
}

impl ListPartQueue {
    /// Queues a request from the core `from` for a part of at most `bytes_max` bytes.
    pub(crate) fn push(&mut self, from: CoreId, query: ListPartRequest, bytes_max: usize) {
        self.asked.push_back(ListPartBuilder::new(from, query, bytes_max));
    }

    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.asked.is_empty()
    }

    /// Does up to `budget` units of work on the first request. Once it is complete, returns the requesting core and the
    /// part.
    pub(crate) fn continue_first_request(
        &mut self,
        clients: &ConnMap<WebSocketClient>,
        index: &ClaimIndex,
        subscriptions: &dyn Fn(ConnId) -> usize,
        budget: usize,
    ) -> Option<(CoreId, ListPart)> {
        let mut budget = ListWorkBudget(budget);
        let listing = self.asked.front_mut()?;
        if !std::mem::replace(&mut listing.has_begun, true) {
            listing.selected = listing.grants.as_ref().and_then(|grants| index.select(clients, grants, &mut budget.0));
        }
        if !listing.continue_within_budget(clients, subscriptions, &mut budget) {
            return None;
        }
        self.asked.pop_front().map(ListPartBuilder::into_part)
    }
}

/// The units of work left in this iteration.
#[derive(Debug)]
struct ListWorkBudget(usize);

impl ListWorkBudget {
    fn spend(&mut self, bytes: usize) {
        self.0 = self.0.saturating_sub(1 + bytes / BYTES_PER_WORK_UNIT);
    }
}

/// The progress within one connection's entries.
#[derive(Debug)]
struct ConnectionListProgress {
    conn: ConnId,
    template: ListEntryTemplate,
    next_claim: u64,
    /// The offset in the part at which this connection's entries begin.
    start: usize,
    /// The bytes of its entries so far, including the template's tail.
    bytes: usize,
    is_first: bool,
}

/// A part that is being measured or written.
#[derive(Debug)]
struct ListPartBuilder {
    from: CoreId,
    list: ListKind,
    /// Maximum bytes per connection.
    share: usize,
    bytes_max: usize,
    /// `Some` in the measuring pass.
    sizes: Option<Box<SizeHistogram>>,
    written: Vec<u8>,
    truncated: bool,
    slot: u32,
    current: Option<ConnectionListProgress>,
    scratch: Vec<u8>,
    grants: Option<GrantList>,
    has_begun: bool,
    /// The claims to visit, or `None` for all.
    selected: Option<ClaimSelection>,
}

impl ListPartBuilder {
    fn new(from: CoreId, query: ListPartRequest, bytes_max: usize) -> Self {
        let (list, share, sizes) = match query {
            // Measuring a connection can stop once it alone exceeds the whole limit.
            ListPartRequest::Sizes(list) => (list, bytes_max, Some(Box::default())),
            ListPartRequest::Entries { list, share } => (list, share, None),
            ListPartRequest::Within(inner) => {
                return Self { grants: Some(inner.1), ..Self::new(from, inner.0, bytes_max) };
            }
        };

        let written = Vec::new();
        let scratch = Vec::new();
        Self {
            from,
            list,
            share,
            bytes_max,
            sizes,
            written,
            truncated: false,
            slot: 0,
            current: None,
            scratch,
            grants: None,
            has_begun: false,
            selected: None,
        }
    }

    fn into_part(self) -> (CoreId, ListPart) {
        let Self { from, sizes, written, truncated, .. } = self;
        let part = match sizes {
            Some(sizes) => ListPart::Sizes(sizes),
            None => ListPart::Entries { entries: written, truncated },
        };
        (from, part)
    }

    /// Continues until the budget is spent. Returns whether the part is complete.
    fn continue_within_budget(
        &mut self,
        clients: &ConnMap<WebSocketClient>,
        subscriptions: &dyn Fn(ConnId) -> usize,
        budget: &mut ListWorkBudget,
    ) -> bool {
        while budget.0 > 0 {
            if let Some(current) = self.current.take() {
                self.current = self.continue_connection_entries(clients, current, budget);
                continue;
            }
            if let Some(selected) = &self.selected {
                self.slot = selected.range((self.slot, 0)..).next().map_or(u32::MAX, |(slot, _)| *slot);
            }
            if self.slot >= clients.slot_count() {
                return true;
            }

            budget.spend(0);
            let found = clients.get_by_slot(self.slot);
            self.slot += 1;
            let Some((conn, client)) = found else { continue };
            let Some(template) = client.connection_list_entry_template(self.list, || subscriptions(conn)) else {
                continue;
            };

            // Building the template scans the whole hello, however little of it is listed.
            budget.spend(template.bytes().max(client.hello.as_ref().map_or(0, |hello| hello.footprint())));
            self.current = self.begin_connection_entries(conn, template);
        }

        false
    }

    /// Begins a connection's entries. Returns `None` if even the text without claims does not fit.
    fn begin_connection_entries(
        &mut self,
        conn: ConnId,
        template: ListEntryTemplate,
    ) -> Option<ConnectionListProgress> {
        let start = self.written.len();
        // A non-empty head also counts the comma before it.
        let bytes = template.head.len() + template.tail.len() + usize::from(!template.head.is_empty());
        if self.sizes.is_none() {
            if !self.connection_entry_fits(start, bytes) {
                self.truncated = true;
                return None;
            }
            if !template.head.is_empty() {
                push_separator(&mut self.written);
                self.written.extend_from_slice(&template.head);
            }
        }
        Some(ConnectionListProgress { conn, template, next_claim: 0, start, bytes, is_first: true })
    }

    /// Returns whether `bytes` bytes for one connection fit at the offset `start`.
    fn connection_entry_fits(&self, start: usize, bytes: usize) -> bool {
        bytes <= self.share && start + bytes <= self.bytes_max
    }

    /// Continues with a connection's claims. Returns `None` once the connection is finished.
    fn continue_connection_entries(
        &mut self,
        clients: &ConnMap<WebSocketClient>,
        mut current: ConnectionListProgress,
        budget: &mut ListWorkBudget,
    ) -> Option<ConnectionListProgress> {
        let Some(client) = clients.get(current.conn) else {
            self.written.truncate(current.start);
            return None;
        };

        let agent = self.grants.as_ref().and_then(|_| client.hello.as_ref()?.agent_name());
        for (number, session) in claims_to_visit(client, self.selected.as_ref(), current.conn.slot, current.next_claim)
        {
            if budget.0 == 0 {
                return Some(current);
            }

            current.next_claim = number + 1;
            if self.grants.as_ref().is_some_and(|grants| !grants.may_reveal_session(session, agent.as_deref())) {
                budget.spend(0);
                continue;
            }

            let is_listed = session.len() <= LISTED_NAME_BYTES_MAX;
            self.scratch.clear();
            if is_listed {
                json::write_string(&mut self.scratch, session);
            }
            budget.spend(self.scratch.len());

            let ListEntryTemplate { item, suffix, .. } = &current.template;
            let more = if is_listed { 1 + item.len() + self.scratch.len() + suffix.len() } else { 0 };
            let fits = self.connection_entry_fits(current.start, current.bytes + more);
            if self.sizes.is_some() {
                current.bytes += more;
                if !fits {
                    break;
                }
                continue;
            }

            self.truncated |= !fits || !is_listed;
            if !fits {
                break;
            }
            if is_listed {
                budget.spend(suffix.len());
                let begins_list = current.is_first && !current.template.head.is_empty();
                if !begins_list {
                    push_separator(&mut self.written);
                }
                [item.as_bytes(), &self.scratch, suffix].iter().for_each(|piece| self.written.extend_from_slice(piece));
                current.bytes += more;
                current.is_first = false;
            }
        }

        match &mut self.sizes {
            Some(sizes) => sizes.add(current.bytes),
            None => self.written.extend_from_slice(&current.template.tail),
        }
        None
    }
}

/// Returns the claims of the client in `slot` from the number `first` on. With a selection, returns only those in it.
fn claims_to_visit<'a>(
    client: &'a WebSocketClient,
    selected: Option<&'a ClaimSelection>,
    slot: u32,
    first: u64,
) -> Box<dyn Iterator<Item = (u64, &'a str)> + 'a> {
    let Some(selected) = selected else { return Box::new(client.claims.iter_from_serial(first)) };
    let numbers = selected.range((slot, first)..=(slot, u64::MAX)).map(|(_, number)| *number);
    Box::new(numbers.filter_map(|number| client.claims.iter_from_serial(number).next().filter(|own| own.0 == number)))
}

fn push_separator(out: &mut Vec<u8>) {
    if !out.is_empty() {
        out.push(b',');
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::relay::websocket::claimed_sessions::ClaimedSessions;
    use crate::relay::websocket::hello::Hello;

    const FIRST: CoreId = CoreId(0);
    const BUDGET: usize = 8;

    fn conn_id(slot: u32) -> ConnId {
        ConnId { slot, generation: 0 }
    }

    /// Returns a client with the claims `s0`, `s1`, …
    fn client_with_claims(agent: &str, claims: usize) -> WebSocketClient {
        let hello = format!(r#"{{"type":"hello","versions":["0.1"],"role":"both","identity":{{"agent":"{agent}"}}}}"#);
        let mut client = WebSocketClient {
            since: std::time::UNIX_EPOCH,
            hello: Some(Box::new(Hello::parse(hello.as_bytes()).unwrap())),
            claims: ClaimedSessions::default(),
            suspended: ClaimedSessions::default(),
            serial: 0,
            contested_until: crate::base::time::Deadline(0),
            awaiting: false,
            published: false,
            replies_before_last_event: 0,
            is_settled: false,
        };
        for claim in 0..claims {
            client.claims.claim(&format!("s{claim}"));
        }
        client
    }

    fn clients_with_claims(claims: &[usize]) -> ConnMap<WebSocketClient> {
        let mut clients = ConnMap::default();
        for (slot, claims) in (0..).zip(claims) {
            clients.insert(conn_id(slot), client_with_claims(&format!("a{slot}"), *claims));
        }
        clients
    }

    /// Returns the requested part and the number of steps that it took.
    fn build_list_part(
        clients: &ConnMap<WebSocketClient>,
        query: ListPartRequest,
        bytes_max: usize,
    ) -> (ListPart, usize) {
        let mut index = ClaimIndex::default();
        for (conn, client) in clients.iter() {
            index.add_client(conn, client.hello.as_ref().unwrap());
            client.claimed_sessions().for_each(|session| index.add_claim(conn, &session.into()));
        }

        let mut listings = ListPartQueue::default();
        listings.push(FIRST, query, bytes_max);
        for steps in 1.. {
            assert!(!listings.is_empty());
            if let Some((to, part)) = listings.continue_first_request(clients, &index, &|_| 2, BUDGET) {
                assert_eq!(to, FIRST);
                assert!(listings.is_empty());
                return (part, steps);
            }
        }
        unreachable!()
    }

    /// Returns a list's entries and whether it was truncated.
    fn build_entries(
        clients: &ConnMap<WebSocketClient>,
        list: ListKind,
        share: usize,
        bytes_max: usize,
    ) -> (String, bool) {
        match build_list_part(clients, ListPartRequest::Entries { list, share }, bytes_max).0 {
            ListPart::Entries { entries, truncated } => (String::from_utf8(entries).unwrap(), truncated),
            ListPart::Sizes(_) => panic!("sizes were not asked for"),
        }
    }

    fn measure_entry_sizes(clients: &ConnMap<WebSocketClient>, list: ListKind, bytes_max: usize) -> SizeHistogram {
        match build_list_part(clients, ListPartRequest::Sizes(list), bytes_max).0 {
            ListPart::Sizes(sizes) => *sizes,
            ListPart::Entries { .. } => panic!("entries were not asked for"),
        }
    }

    #[test]
    fn each_step_stays_within_its_budget() {
        for list in [ListKind::Roster, ListKind::Connections] {
            for query in [ListPartRequest::Sizes(list), ListPartRequest::Entries { list, share: usize::MAX }] {
                let (_, steps) = build_list_part(&clients_with_claims(&[1000]), query.clone(), usize::MAX);
                assert!(steps >= 1000 / BUDGET, "{query:?}: {steps} steps");
                let (_, steps) = build_list_part(&clients_with_claims(&[0; 1000]), query.clone(), usize::MAX);
                assert!(steps >= 1000 / BUDGET, "{query:?}: {steps} steps");
            }
        }
        let mut one = ConnMap::default();
        one.insert(conn_id(999), client_with_claims("late", 1));
        let (_, steps) = build_list_part(&one, ListPartRequest::Sizes(ListKind::Roster), usize::MAX);
        assert!(steps >= 1000 / BUDGET, "empty slots should count against the budget");
    }

    #[test]
    fn a_token_s_roster_takes_no_more_steps_beside_other_users_claims() {
        let roster = |grants: &str, others: usize| {
            // Other users have claims on connections of their own, and on the one that claims `me/b`.
            let mut all = clients_with_claims(&[vec![others], vec![1; others]].concat());
            for session in ["me/b", "me/a", "me0"] {
                all.get_mut(conn_id(0)).unwrap().claims.claim(session);
            }
            all.insert(conn_id(2000), client_with_claims("mine", 0));
            all.get_mut(conn_id(2000)).unwrap().claims.claim("me/a");

            let grants = GrantList::parse_publish_or_command_grants(json::scan(grants.as_bytes()).unwrap().root);
            let entries = ListPartRequest::Entries { list: ListKind::Roster, share: 100_000 };
            let (part, steps) =
                build_list_part(&all, ListPartRequest::Within(Box::new((entries, grants.unwrap()))), 100_000);
            let ListPart::Entries { entries, truncated: false } = part else { panic!("{part:?}") };
            let listed: Vec<serde_json::Value> = serde_json::from_slice(&[b"[", &entries[..], b"]"].concat()).unwrap();
            (Vec::from_iter(listed.iter().map(|entry| entry["session"].as_str().unwrap().to_owned())), steps)
        };

        for (grants, expected) in [
            (r#"[{"session":"me/a"}]"#, &["me/a", "me/a"][..]),
            (r#"[{"session":"me/*"}]"#, &["me/b", "me/a", "me/a"]),
            (r#"[{"session":"me/*","agent":"mine"}]"#, &["me/a"]),
            (r#"[{"agent":"mine"},{"session":["me","me/a"]}]"#, &["me/a", "me/a"]),
            (r#"[{"agent":"mine"}]"#, &["me/a"]),
            (r#"[{"type":"tool.*"}]"#, &[]),
        ] {
            let (listed, steps) = roster(grants, 1000);
            assert_eq!(listed, expected, "{grants}");
            assert_eq!((listed, steps), roster(grants, 0), "{grants}");
        }

        for grants in [r#"[{"session":"s*"}]"#, r#"[{"session":"me0"},{}]"#] {
            let (listed, steps) = roster(grants, 100);
            assert!(listed.len() >= 200 && steps >= 200 / BUDGET, "a wide grant should list all, in steps: {grants}");
        }
    }

    #[test]
    fn a_list_is_complete_when_its_measured_size_fits() {
        let all = clients_with_claims(&[2, 0, 1]);
        let (roster, truncated) = build_entries(&all, ListKind::Roster, usize::MAX / 2, usize::MAX / 2);
        let expected =
            [("s0", "a0"), ("s1", "a0"), ("s0", "a2")].map(|(s, a)| format!(r#"{{"session":"{s}","agent":"{a}"}}"#));
        assert_eq!((roster.as_str(), truncated), (expected.join(",").as_str(), false));
        let (connections, truncated) = build_entries(&all, ListKind::Connections, usize::MAX / 2, usize::MAX / 2);
        let expected = [("a0", r#""s0","s1""#), ("a1", ""), ("a2", r#""s0""#)].map(|(agent, sessions)| {
            format!(r#"{{"role":"both","agent":"{agent}","identity":{{"agent":"{agent}"}},"accepts":null,"sessions":[{sessions}],"subscriptions":2,"since":"1970-01-01T00:00:00Z"}}"#)
        });
        assert_eq!((connections.as_str(), truncated), (expected.join(",").as_str(), false));

        for (list, written) in [(ListKind::Roster, roster), (ListKind::Connections, connections)] {
            // Every entry is counted with a comma.
            let enough = written.len() + 8;
            let share = measure_entry_sizes(&all, list, enough).per_connection_limit(enough);
            assert_eq!(build_entries(&all, list, share, enough), (written, false));
        }
    }

    #[test]
    fn truncation_omits_only_the_largest_clients_newest_claims() {
        let all = clients_with_claims(&[1, 500, 2]);
        for list in [ListKind::Roster, ListKind::Connections] {
            for bytes_max in [460, 1000, 2000] {
                let share = measure_entry_sizes(&all, list, bytes_max).per_connection_limit(bytes_max);
                let (listed, truncated) = build_entries(&all, list, share, bytes_max);
                assert!(truncated && listed.len() <= bytes_max && listed.len() > bytes_max / 2, "{listed}");
                let listed: serde_json::Value = serde_json::from_str(&format!("[{listed}]")).unwrap();
                let mut claims = [0; 3];
                for entry in listed.as_array().unwrap() {
                    let slot: usize = entry["agent"].as_str().unwrap()[1..].parse().unwrap();
                    match list {
                        ListKind::Roster => {
                            assert_eq!(entry["session"], format!("s{}", claims[slot]), "the oldest come first");
                            claims[slot] += 1;
                        }
                        ListKind::Connections => claims[slot] = entry["sessions"].as_array().unwrap().len(),
                    }
                }
                assert_eq!((claims[0], claims[2]), (1, 2));
                assert!(claims[1] > 2 && claims[1] < 500, "{claims:?}");
            }
        }
    }

    #[test]
    fn an_oversized_session_name_is_omitted_and_the_others_are_listed() {
        let mut all = clients_with_claims(&[1]);
        let client = all.get_mut(conn_id(0)).unwrap();
        client.claims.claim(&"x".repeat(LISTED_NAME_BYTES_MAX + 1));
        client.claims.claim("behind");
        for list in [ListKind::Roster, ListKind::Connections] {
            let (listed, truncated) = build_entries(&all, list, usize::MAX / 2, usize::MAX / 2);
            assert!(
                truncated && listed.contains("s0") && listed.contains("behind") && !listed.contains("xx"),
                "{listed}"
            );
        }
    }

    #[test]
    fn a_client_that_disconnects_while_being_listed_is_omitted() {
        for list in [ListKind::Roster, ListKind::Connections] {
            let mut all = clients_with_claims(&[1, 100, 1]);
            let mut listings = ListPartQueue::default();
            listings.push(FIRST, ListPartRequest::Entries { list, share: 100_000 }, 100_000);
            let mut step = |all: &_| listings.continue_first_request(all, &ClaimIndex::default(), &|_| 0, BUDGET);
            for _ in 0..4 {
                assert!(step(&all).is_none());
            }
            all.remove(conn_id(1));
            all.insert(ConnId { slot: 1, generation: 1 }, client_with_claims("stranger", 1));
            let part = std::iter::repeat_with(|| step(&all)).flatten().next();
            let Some((_, ListPart::Entries { entries, truncated: false })) = part else { panic!("{part:?}") };
            let listed: serde_json::Value = serde_json::from_slice(&[b"[", &entries[..], b"]"].concat()).unwrap();
            let agents: Vec<&str> =
                listed.as_array().unwrap().iter().map(|entry| entry["agent"].as_str().unwrap()).collect();
            assert_eq!(agents, ["a0", "a2"]);
        }
    }
}
