//! Compares a relay's answers with the model's.

use std::collections::BTreeMap;
use std::fmt::Debug;

use serde_json::Value;

use super::operation::{ListRequest, Position, ReplayStart, Subscription};
use super::reference::{ExpectedNotice, Model, Record};
use super::subscription_reader::{ReceivedItem, parse_position};

/// The error describes the first difference.
pub type CheckResult = Result<(), String>;

pub fn check_equal<T: PartialEq + Debug>(what: &str, relay: T, model: T) -> CheckResult {
    if relay == model { Ok(()) } else { Err(format!("{what}:\nrelay: {relay:?}\nmodel: {model:?}")) }
}

fn check_notice_matches_expectation(what: &str, was_sent: bool, notice: ExpectedNotice) -> CheckResult {
    if notice.is_consistent_with_sent(was_sent) {
        Ok(())
    } else {
        Err(format!("{what} is {notice:?}, but sent is {was_sent}"))
    }
}

/// Describes an event briefly. The checksum makes a comparison of labels cover the whole text.
fn event_label(text: &str) -> String {
    let event: Value = serde_json::from_str(text).unwrap();
    let place = parse_position(&event).map_or("-".to_owned(), |(epoch, seq)| format!("{epoch}:{seq}"));
    let [session, id] = ["session", "id"].map(|name| event[name].as_str().unwrap());
    format!("{session} {place} #{id} {:08x}", crc32fast::hash(text.as_bytes()))
}

/// Returns the label that a record has after it was parsed as part of a page.
fn page_record_label(record: &Record) -> String {
    event_label(&serde_json::from_str::<Value>(&record.text).unwrap().to_string())
}

/// Returns the session and text of each event.
pub fn received_events(items: &[ReceivedItem]) -> impl Iterator<Item = (&str, &str)> {
    items.iter().filter_map(|item| match item {
        ReceivedItem::Event { session, text } => Some((&**session, &**text)),
        _ => None,
    })
}

/// The model's answer to a subscription.
pub struct ExpectedReplay<'a> {
    events: Vec<&'a Record>,
    has_session_order: bool,
    repeatable: Vec<&'a Record>,
    gap: (ExpectedNotice, &'static str),
    exhausted: BTreeMap<&'a str, (ExpectedNotice, Option<Position>)>,
}

impl<'a> ExpectedReplay<'a> {
    /// Computes the answer. `cursor` is the place of [`ReplayStart::Cursor`], or `None` if the relay cannot know it.
    pub fn new(model: &'a Model, Subscription { view, start, .. }: &'a Subscription, cursor: Option<usize>) -> Self {
        let mut expected = Self {
            events: Vec::new(),
            has_session_order: matches!(start, ReplayStart::FromAll | ReplayStart::Unspecified),
            repeatable: Vec::new(),
            gap: (ExpectedNotice::Forbidden, "evicted"),
            exhausted: BTreeMap::new(),
        };
        let is_wanted = |record: &&Record| !record.is_lost && view.matches_filter_and_grant(&record.event);
        match (start, cursor) {
            (ReplayStart::Positions(positions), _) => {
                for (session, from) in positions {
                    let mut events = model.retained_records(session);
                    events.retain(|record| is_wanted(record) && record.is_after_position(*from));
                    let notice = model.expected_exhausted_notice(view.token, session, *from, !events.is_empty());
                    expected.exhausted.insert(session, (notice, model.position_in_exhausted_notice(session, *from)));
                    expected.events.extend(events);
                }
            }
            (ReplayStart::Cursor(_), Some(cursor)) => {
                expected.events = model.records_after_cursor(cursor).filter(is_wanted).collect();
                expected.repeatable = model.duplicates_a_cluster_may_redeliver(cursor).filter(is_wanted).collect();
                expected.gap.0 = model.expected_gap_notice(view, cursor);
            }
            (ReplayStart::Cursor(_), None) => {
                expected.events = model.records_after_cursor(0).filter(is_wanted).collect();
                expected.gap = (ExpectedNotice::Required, "unknown-cursor");
            }
            _ => {
                expected.events =
                    model.sessions().iter().flat_map(|name| model.retained_records(name)).filter(is_wanted).collect()
            }
        }
        if matches!(start, ReplayStart::CursorAtBeginning) {
            expected.repeatable = model.duplicates_a_cluster_may_redeliver(0).filter(is_wanted).collect();
        }
        expected
    }

    /// Returns whether a replay whose end is not marked has delivered as much as it must.
    pub fn is_fully_received_in(&self, items: &[ReceivedItem]) -> bool {
        let has_notice =
            |name| items.iter().any(|item| matches!(item, ReceivedItem::Exhausted { session, .. } if session == name));
        received_events(items).count() >= self.events.len()
            && self.exhausted.iter().all(|(name, (notice, _))| *notice != ExpectedNotice::Required || has_notice(name))
    }

    pub fn check_events_and_notices(&self, items: &[ReceivedItem]) -> CheckResult {
        self.check_events(items)?;
        self.check_gap_notice(items)?;
        self.check_exhausted_notices(items)
    }

    /// Checks a replay that may leave events out.
    pub fn check_no_unexpected_events(&self, items: &[ReceivedItem]) -> CheckResult {
        let unexpected =
            received_events(items).filter(|(_, text)| self.events.iter().all(|record| record.text != *text));
        check_equal("unexpected events", unexpected.map(|(_, text)| event_label(text)).collect(), Vec::new())
    }

    pub fn check_events(&self, items: &[ReceivedItem]) -> CheckResult {
        let mut model: Vec<_> = self.events.iter().map(|record| (&*record.event.session, &*record.text)).collect();
        let mut relay: Vec<_> = received_events(items).collect();
        for record in &self.repeatable {
            let is_copy = |(_, text): &(&str, &str)| *text == record.text;
            if relay.iter().copied().filter(is_copy).count() > model.iter().copied().filter(is_copy).count() {
                relay.remove(relay.iter().rposition(is_copy).unwrap());
            }
        }
        if !self.has_session_order {
            relay.sort_by_key(|(session, _)| *session);
            model.sort_by_key(|(session, _)| *session);
        }
        let equal = relay.iter().zip(&model).take_while(|(one, other)| one == other).count();
        let rest = |events: &[(&str, &str)]| {
            events[equal..].iter().take(8).map(|(_, text)| event_label(text)).collect::<Vec<_>>()
        };
        check_equal(&format!("the events after the first {equal}"), rest(&relay), rest(&model))
    }

    pub fn check_gap_notice(&self, items: &[ReceivedItem]) -> CheckResult {
        let (notice, reason) = self.gap;
        let Some(index) = items.iter().rposition(|item| matches!(item, ReceivedItem::Gap(_))) else {
            return check_notice_matches_expectation("gap", false, notice);
        };
        check_notice_matches_expectation("gap", true, notice)?;
        check_equal("the gap", &items[index], &ReceivedItem::Gap(reason.to_owned()))?;
        check_equal(
            "items before the gap",
            items[..index].iter().filter(|item| !matches!(item, ReceivedItem::Cursor(_))).count(),
            0,
        )
    }

    fn check_exhausted_notices(&self, items: &[ReceivedItem]) -> CheckResult {
        let mut unsent = self.exhausted.clone();
        for (index, item) in items.iter().enumerate() {
            let ReceivedItem::Exhausted { session, earliest } = item else { continue };
            let what = format!("replay-exhausted for {session}");
            let (notice, expected) = unsent.remove(&**session).ok_or(format!("{what} is repeated or not asked for"))?;
            check_notice_matches_expectation(&what, true, notice)?;
            check_equal(&what, *earliest, expected.unwrap_or(*earliest))?;
            check_equal(
                &format!("events before {what}"),
                received_events(&items[..index]).filter(|(name, _)| name == session).count(),
                0,
            )?;
        }
        unsent.iter().try_for_each(|(name, (notice, _))| {
            check_notice_matches_expectation(&format!("replay-exhausted for {name}"), false, *notice)
        })
    }
}

/// Checks all pages of a `/history` request.
pub fn check_history_pages(model: &Model, listing: &ListRequest, pages: &[Value]) -> CheckResult {
    let member = if listing.session.is_some() { "events" } else { "sessions" };
    let lists: Vec<_> = pages.iter().map(|page| page[member].as_array().unwrap()).collect();
    check_equal("pages above the limit", lists.iter().filter(|list| list.len() > listing.limit).count(), 0)?;
    let matching = |session: &str| {
        let mut records = model.retained_records(session);
        records.retain(|record| listing.limit > 0 && listing.matches_event(&record.event));
        records
    };
    let Some(session) = &listing.session else {
        let relay = lists.into_iter().flatten().map(|entry| {
            (
                entry["events"].as_u64().unwrap(),
                event_label(&entry["first"].to_string()),
                event_label(&entry["latest"].to_string()),
            )
        });
        let expected = model.sessions().into_iter().rev().filter_map(|session| {
            let records = matching(&session);
            Some((records.len() as u64, page_record_label(records.first()?), page_record_label(records.last()?)))
        });
        return check_equal("the sessions", relay.collect::<Vec<_>>(), expected.collect());
    };
    let relay: Vec<_> = lists.into_iter().rev().flatten().map(|event| event_label(&event.to_string())).collect();
    check_equal("the events", relay, matching(session).into_iter().map(page_record_label).collect())?;
    check_last_position_and_evicted_flag(model, listing, session, pages.last().unwrap())
}

fn check_last_position_and_evicted_flag(
    model: &Model,
    listing: &ListRequest,
    session: &str,
    oldest_page: &Value,
) -> CheckResult {
    let last = parse_position(&oldest_page["last"]);
    let evicted = oldest_page["evicted"] == true;
    if !listing.view.token.read_grant_rules().allows_value("session", session) {
        return check_equal("last and evicted of a hidden session", (last, evicted), (None, false));
    }
    if !model.is_session_visible(listing.view.token, session) || model.has_records_expired_before_restart(session) {
        return Ok(());
    }
    check_equal("last", last, model.highest_position(session))?;
    check_equal(
        "evicted",
        evicted,
        listing.limit > 0 && model.all_session_records(session).any(|record| record.is_lost),
    )
}
