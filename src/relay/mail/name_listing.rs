//! Collects one page of `GET /history?erasable=1` from the stores, which may offer names in any order and repeatedly.
//!
//! Invariant: the page has every offered name with the prefix from `start` up to `end`, unless `omission` is set.
//!
//! If a cluster's index lacks sessions, *search pages* follow the last of those pages. Each has the names in a range of
//! the stream's records (`cluster/archive/name_search.rs`), so it can repeat names of other pages. A
//! client that keeps those names can make a later list skip the records that have been searched.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::relay::buffer::Marks;
use crate::relay::event::Position;
use crate::wire::json::{self, ObjectWriter};

/// A longer name may not fit in a URL, so it is not listed.
const NAME_BYTES_MAX: usize = 16 << 10;
/// A page ends before the name that would take it above this size.
const PAGE_BYTES: usize = 1 << 20;
/// Begins the token of a search page, `!FIRST-LAST`. The token of a name that begins with it has it twice. It sorts
/// before nearly all names, so a relay that takes the token for a name repeats the list instead of skipping a part.
const SEARCH_MARK: char = '!';

#[derive(Debug, Clone, Default)]
pub(crate) struct NameListing {
    prefix: Box<str>,
    /// The lowest name that the page may have.
    start: Box<str>,
    /// The lowest name that did not fit. The next page starts there.
    end: Option<Box<str>>,
    /// Each name, with the sequence number of its last known record in a cluster's stream, or else 0.
    names: BTreeMap<Box<str>, u64>,
    names_max: usize,
    /// The bytes of `names`.
    bytes: usize,
    /// Why sessions with the prefix may be missing from the list.
    omission: Option<&'static str>,
    /// For a search page, the sequence numbers of the records that remain to be read.
    searched_records: Option<RangeInclusive<u64>>,
    /// The records that later pages must read, once no name is left for `end`.
    later_records: Option<RangeInclusive<u64>>,
    /// The sequence number up to which an earlier list has searched, or 0.
    #[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only a cluster searches a stream"))]
    searched_before: u64,
    /// For a search page, the sequence number up to which it has searched.
    searched_to: Option<u64>,
    /// The items of the member `sessions`. `None` unless the request has `copy=1`.
    descriptions: Option<Vec<Vec<u8>>>,
}

impl NameListing {
    /// Begins the page that `token` names, which is the previous page's `next` or empty.
    pub(crate) fn new(prefix: &str, token: &str, limit: usize, omission: Option<&'static str>) -> Self {
        let marked = token.strip_prefix(SEARCH_MARK);
        let searched_records = marked.and_then(parse_records);
        let start = match marked {
            _ if searched_records.is_some() => prefix,
            Some(name) if name.starts_with(SEARCH_MARK) => name,
            _ => token,
        };

        let start = start.max(prefix).into();
        Self { prefix: prefix.into(), start, names_max: limit.max(1), omission, searched_records, ..Self::default() }
    }

    /// Chooses whether the page also says which sessions have lost events.
    pub(crate) fn with_descriptions(self, is_wanted: bool) -> Self {
        Self { descriptions: is_wanted.then(Vec::new), ..self }
    }

    /// Makes the list skip the records up to this sequence number, which an earlier list has searched.
    pub(crate) fn with_searched_records(self, searched_before: u64) -> Self {
        Self { searched_before, ..self }
    }

    /// Describes the page's sessions as `/history?session=` does, if that is wanted. Omits those without marks.
    pub(crate) fn describe_sessions<E>(
        &mut self,
        marks_of: impl Fn(&str) -> Result<Option<(Marks, Option<Position>)>, E>,
    ) -> Result<(), E> {
        let Some(descriptions) = &mut self.descriptions else { return Ok(()) };
        for name in self.names.keys() {
            let Some((marks, lost)) = marks_of(name)? else { continue };
            let mut description = ObjectWriter::default();
            description.string("session", name);
            write_evicted_and_last(&mut description, marks.has_evicted_any_event(), marks.highest_admitted());
            write_position(&mut description, "lost", lost);
            descriptions.push(description.finish());
        }
        Ok(())
    }

    /// Returns the sequence numbers of the records to read, if this is a search page.
    pub(crate) fn records_to_search(&self) -> Option<RangeInclusive<u64>> {
        self.searched_records.clone()
    }

    /// Makes the list continue with the names in those of these records that have not been searched.
    #[cfg(feature = "cluster")]
    pub(crate) fn continue_in_records(&mut self, records: RangeInclusive<u64>) {
        let (first, last) = records.into_inner();
        let records = first.max(self.searched_before.saturating_add(1))..=last;
        self.later_records = Some(records).filter(|records| !records.is_empty());
    }

    /// Ends a search page before the first of the `remaining` records.
    #[cfg(feature = "cluster")]
    pub(crate) fn end_search_page(&mut self, remaining: RangeInclusive<u64>) {
        self.searched_to = Some(remaining.start().saturating_sub(1).min(*remaining.end()));
        self.continue_in_records(remaining);
    }

    /// Returns the highest sequence number that the request refers to.
    #[cfg(feature = "cluster")]
    pub(crate) fn last_named_record(&self) -> u64 {
        self.searched_records.as_ref().map_or(0, |records| *records.end()).max(self.searched_before)
    }

    #[cfg(feature = "cluster")]
    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns whether another name could displace one from the page.
    #[cfg(feature = "cluster")]
    pub(crate) fn is_full(&self) -> bool {
        self.names.len() >= self.names_max || self.bytes + NAME_BYTES_MAX > PAGE_BYTES
    }

    pub(crate) fn start(&self) -> Box<str> {
        self.start.clone()
    }

    /// Adds a name that a store knows, unless this is a search page. A caller that goes in name order from `start` can
    /// stop at false.
    pub(crate) fn offer(&mut self, name: &str) -> bool {
        self.offer_with_record(name, 0)
    }

    /// Like [`NameListing::offer`], with the sequence number of the session's last record.
    pub(crate) fn offer_with_record(&mut self, name: &str, record: u64) -> bool {
        self.searched_records.is_none() && self.add(name, record)
    }

    /// Adds a name if it belongs on the page, and returns whether it does. `record` is one of its records, or 0.
    pub(crate) fn add(&mut self, name: &str, record: u64) -> bool {
        let is_on_page = *name >= *self.start && self.end.as_deref().is_none_or(|end| name < end);
        if !is_on_page || !name.starts_with(&*self.prefix) {
            return false;
        }

        if name.len() > NAME_BYTES_MAX {
            self.mark_incomplete("a session's name is longer than 16 KiB");
        } else if let Some(last_record) = self.names.get_mut(name) {
            *last_record = record.max(*last_record);
        } else {
            self.names.insert(name.into(), record);
            self.bytes += name.len();
        }

        while self.names.len() > self.names_max || self.bytes > PAGE_BYTES {
            self.end = self.names.pop_last().map(|(name, _)| name);
            self.bytes -= self.end.as_deref().map_or(0, str::len);
        }
        true
    }

    pub(crate) fn mark_incomplete(&mut self, reason: &'static str) {
        self.omission = Some(reason);
    }

    /// Merges the owners' pages into one, and writes its members.
    pub(crate) fn merge_and_write(parts: &[&Self], body: &mut ObjectWriter) {
        // The merged page is complete only up to the lowest name that an owner has left out.
        let shortest = parts.iter().copied().min_by_key(|part| (part.end.is_none(), &part.end));
        let mut page = shortest.cloned().unwrap_or_default();
        parts.iter().flat_map(|part| &part.names).for_each(|(name, record)| _ = page.add(name, *record));

        body.raw("names", &json::array(page.names.keys().map(|name| json::quoted(name))));
        if page.descriptions.is_some() {
            body.raw("sessions", &json::array(parts.iter().flat_map(|part| &part.descriptions).flatten()));
        }
        if page.descriptions.is_some() && page.names.values().any(|record| *record > 0) {
            body.raw("last_records", &json::array(page.names.values().map(|record| record.to_string().into_bytes())));
        }
        if let Some(record) = parts.iter().find_map(|part| part.searched_to) {
            body.number("searched_to", record);
        }
        let later_records = parts.iter().find_map(|part| part.later_records.as_ref());
        let next = match page.end {
            Some(name) if name.starts_with(SEARCH_MARK) => Some(format!("{SEARCH_MARK}{name}")),
            Some(name) => Some(name.into()),
            None => later_records.map(|records| format!("{SEARCH_MARK}{}-{}", records.start(), records.end())),
        };
        body.nullable("next", next.as_deref());
        if let Some(reason) = parts.iter().find_map(|part| part.omission) {
            body.raw("incomplete", b"true");
            body.string("reason", reason);
        }
    }
}

/// Writes whether a session has lost events, and its highest position.
pub(crate) fn write_evicted_and_last(object: &mut ObjectWriter, evicted: bool, last: Option<Position>) {
    object.raw("evicted", if evicted { b"true" } else { b"false" });
    write_position(object, "last", last);
}

pub(crate) fn write_position(object: &mut ObjectWriter, name: &str, position: Option<Position>) {
    let position = position.map(|Position { epoch, seq }| format!("{{\"epoch\":{epoch},\"seq\":{seq}}}"));
    object.raw(name, position.as_deref().unwrap_or("null").as_bytes());
}

fn parse_records(text: &str) -> Option<RangeInclusive<u64>> {
    let (first, last) = text.split_once('-')?;
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|records| *records.start() > 0 && !records.is_empty())
}
