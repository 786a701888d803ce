//! Collects one page of `GET /history?erasable=1` from the stores, which may offer names in any order and repeatedly.
//!
//! Invariant: the page has every offered name with the prefix from `start` up to `end`, unless `omission` is set.

use std::collections::BTreeSet;

use crate::wire::json::{self, ObjectWriter};

/// A longer name may not fit in a URL, so it is not listed.
const NAME_BYTES_MAX: usize = 16 << 10;
/// A page ends before the name that would take it above this size.
const PAGE_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Default)]
pub(crate) struct NameListing {
    prefix: Box<str>,
    /// The lowest name that the page may have.
    start: Box<str>,
    /// The lowest name that did not fit. The next page starts there.
    end: Option<Box<str>>,
    names: BTreeSet<Box<str>>,
    names_max: usize,
    /// The bytes of `names`.
    bytes: usize,
    /// Why sessions with the prefix may be missing from the list.
    omission: Option<&'static str>,
}

impl NameListing {
    pub(crate) fn new(prefix: &str, start: &str, limit: usize, omission: Option<&'static str>) -> Self {
        let start = start.max(prefix).into();
        Self { prefix: prefix.into(), start, names_max: limit.max(1), omission, ..Self::default() }
    }

    pub(crate) fn start(&self) -> Box<str> {
        self.start.clone()
    }

    /// Adds a name if it belongs on the page. A caller that goes in name order from `start` can stop at false.
    pub(crate) fn offer(&mut self, name: &str) -> bool {
        let is_on_page = *name >= *self.start && self.end.as_deref().is_none_or(|end| name < end);
        if !is_on_page || !name.starts_with(&*self.prefix) {
            return false;
        }

        if name.len() > NAME_BYTES_MAX {
            self.mark_incomplete("a session's name is longer than 16 KiB");
        } else if self.names.insert(name.into()) {
            self.bytes += name.len();
        }

        while self.names.len() > self.names_max || self.bytes > PAGE_BYTES {
            self.end = self.names.pop_last();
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
        parts.iter().flat_map(|part| &part.names).for_each(|name| _ = page.offer(name));

        body.raw("names", &json::array(page.names.iter().map(|name| json::quoted(name))));
        body.nullable("next", page.end.as_deref());
        if let Some(reason) = parts.iter().find_map(|part| part.omission) {
            body.raw("incomplete", b"true");
            body.string("reason", reason);
        }
    }
}
