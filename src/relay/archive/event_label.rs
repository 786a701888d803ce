//! The text under which `history.db` indexes an event, and how a read's selection applies to it.
//!
//! A label's first line has the severity and the capture level as one digit each, and then the type. The rest is the
//! agent. Labels are stored, so the format must not change.

use std::ops::RangeInclusive;

use crate::relay::event::{Event, Fingerprinter, Parser};
use crate::relay::filter::partial_attribute_match::{GroupMatch, KnownAttributes};
use crate::relay::replay::event_store::{EventSelection, ReadScope};
use crate::store::history::{IndexQuery, NamePattern};

/// Replaces `label` with that of an event.
pub(super) fn write_label(event: &Event<'_>, label: &mut String) {
    label.clear();
    if !event.kind().contains('\n') {
        label.extend([event.severity() as u8, event.capture() as u8].map(|level| char::from(b'0' + level)));
        label.extend([event.kind(), "\n", event.agent()]);
    }
}

/// Returns a function that finds the label of a stored event.
pub(crate) fn label_extractor() -> impl FnMut(&[u8]) -> String {
    let mut parser = Parser::lenient(Fingerprinter::new());
    move |json| {
        let mut label = String::new();
        if let Ok(event) = parser.parse(json) {
            write_label(&event, &mut label);
        }
        label
    }
}

fn parse_label(label: &str) -> Option<KnownAttributes<'_>> {
    let (line, agent) = label.split_once('\n').map_or((label, None), |(line, agent)| (line, Some(agent)));
    let [severity @ b'0'..=b'7', capture @ b'0'..=b'7', ..] = line.as_bytes() else { return None };
    Some(KnownAttributes { session: None, kind: line.get(2..), agent, levels: Some((severity - b'0', capture - b'0')) })
}

/// A read's selection as a query of the indexes.
pub(super) struct SelectionQuery<'a>(pub(super) &'a EventSelection<'a>);

impl IndexQuery for SelectionQuery<'_> {
    fn last_wanted_arrival(&self, session: &str) -> Option<u64> {
        self.0.last_arrival_for_session(session)
    }

    fn last_wanted_arrival_range(&self) -> RangeInclusive<u64> {
        let lowest = match self.0.scope {
            ReadScope::Owner(_, until) => until,
            ReadScope::Joint(untils) => untils.cores().iter().filter_map(|core| untils.get(core)).min().unwrap_or(0),
        };
        lowest..=self.0.last_wanted_arrival()
    }

    fn time_range(&self) -> RangeInclusive<i64> {
        self.0.times.clone()
    }

    fn matches(&self, session: Option<&str>, label: Option<&str>) -> Option<bool> {
        let known = KnownAttributes { session, ..label.and_then(parse_label).unwrap_or_default() };
        match self.0.filter.match_known_attributes(known) {
            GroupMatch::None => Some(false),
            GroupMatch::Unknown => None,
            GroupMatch::All => Some(true),
        }
    }

    fn session_patterns(&self, count_max: usize) -> Option<Vec<NamePattern<'_>>> {
        self.0.session_patterns(count_max)
    }
}
