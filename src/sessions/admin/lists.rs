//! Paginated admin lists (protocol §6): query parsing, merging of the cores' records, and response bodies.
//!
//! Keys are strings that sort oldest first. A page starts after the last key of the previous one, so concurrent changes
//! cause no repeated or skipped records.

use std::borrow::Cow;

use crate::engine::service::Response;
use crate::protocol::moment::format_rfc3339;
use crate::store::DeadLetterRow;
use crate::wire::http1::response_value::json_response;
use crate::wire::json::{ObjectWriter, array};
use crate::wire::url::Target;

use super::super::error;

/// The most bytes of records in a page. The first record is included even if it is larger.
pub(crate) const LIST_BYTES_MAX: usize = 1 << 20;
/// The default and the maximum number of records per page.
const LIMITS: [usize; 2] = [100, 1000];

/// The kind of record in a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AdminList {
    /// Unacknowledged deliveries.
    Pending,
    /// Subscriptions.
    Subscriptions,
    /// Dead letters.
    DeadLetters,
}

/// A request for one page of a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ListRequest {
    /// The list.
    pub of: AdminList,
    /// The tenant, or `None` for all.
    pub(crate) tenant: Option<String>,
    /// The page starts after this key.
    pub(crate) after: Option<String>,
    /// The maximum number of records.
    pub limit: usize,
}

/// One core's contribution to a page.
#[derive(Debug, Default)]
pub(crate) struct ListPart {
    /// The core's total number of matching records. Subscriptions are not counted.
    total: u64,
    /// The first requested records with their keys, in order.
    records: Vec<(String, Vec<u8>)>,
    bytes: usize,
    more: bool,
}

/// A finished page.
#[derive(Debug)]
pub(crate) struct ListedPage {
    /// The JSON member that holds the total or, for `subscriptions`, the records.
    pub name: &'static str,
    /// The number of records in the whole list. Always 0 for subscriptions, whose response has no total.
    pub total: u64,
    /// The records, as JSON.
    pub(crate) records: Vec<Vec<u8>>,
    /// The `after` key for the next page, if there is one.
    pub next: Option<String>,
}

impl ListRequest {
    /// Parses a request's query string.
    ///
    /// # Errors
    /// 400 if `limit` is invalid or a value cannot be decoded.
    pub(crate) fn read(of: AdminList, target: Target<'_>) -> Result<Self, Response> {
        let text = |name: &str| {
            target
                .first(name)
                .transpose()
                .map_err(|_| error::error_response(400, format!("{name}: must be percent-encoded UTF-8")))
        };
        let owned = |text: Option<Cow<'_, str>>| text.map(Cow::into_owned);
        let [default, most] = LIMITS;
        let limit =
            match text("limit")? {
                None => default,
                Some(limit) => limit.parse().ok().filter(|limit| (1..=most).contains(limit)).ok_or_else(|| {
                    error::error_response(400, format!("limit: must be a whole number from 1 to {most}"))
                })?,
            };
        Ok(Self { of, tenant: owned(text("tenant_id")?), after: owned(text("after")?), limit })
    }
}

impl ListPart {
    /// Creates an empty part of a list that has `total` records.
    #[must_use]
    pub(crate) fn empty_with_total_count(total: u64) -> Self {
        Self { total, ..Self::default() }
    }

    /// Appends a record. Keys must ascend. Returns false, without appending, if the part is full.
    pub(crate) fn push(&mut self, request: &ListRequest, key: String, record: Vec<u8>) -> bool {
        let bytes = self.bytes + record.len();
        if self.records.len() >= request.limit || (bytes > LIST_BYTES_MAX && !self.records.is_empty()) {
            self.more = true;
            return false;
        }
        self.bytes = bytes;
        self.records.push((key, record));
        true
    }
}

/// Merges the cores' parts into one page.
#[must_use]
pub(crate) fn merge(request: &ListRequest, parts: Vec<ListPart>) -> ListedPage {
    let total = parts.iter().map(|part| part.total).sum();
    // The page must end at the last key of a truncated part, because that core's next key is unknown.
    let known_to =
        parts.iter().filter(|part| part.more).filter_map(|part| part.records.last()).map(|(key, _)| key).min();
    let known_to = known_to.cloned();
    let mut records: Vec<_> = parts.into_iter().flat_map(|part| part.records).collect();
    records.sort_unstable();
    let mut page = ListPart::default();
    for (key, record) in records {
        if known_to.as_ref().is_some_and(|last| key > *last) || !page.push(request, key, record) {
            page.more = true;
            break;
        }
    }
    let may_have_more = page.more || known_to.is_some();
    let next = if may_have_more { page.records.last().map(|(key, _)| key.clone()) } else { None };
    let records = page.records.into_iter().map(|(_, record)| record).collect();
    let name = if request.of == AdminList::Pending { "pending" } else { "subscriptions" };
    ListedPage { name, total, records, next }
}

impl ListedPage {
    /// Returns `{"pending":n,"records":[…],"next"?}`. The member `subscriptions` holds the records instead of a total.
    #[must_use]
    pub(crate) fn response(&self) -> Response {
        let records = array(&self.records);
        let mut body = ObjectWriter::with_capacity(records.len() + 64);
        if self.name == "subscriptions" {
            body.raw(self.name, &records);
        } else {
            body.number(self.name, self.total);
            body.raw("records", &records);
        }
        body.optional("next", self.next.as_deref());
        json_response(200, Vec::new(), body.finish())
    }
}

/// Builds a page of dead letters from database rows.
#[must_use]
pub(crate) fn dead_letter_page(total: u64, rows: &[DeadLetterRow], more: bool) -> ListedPage {
    let next = if more { rows.last().map(|row| row.id.clone()) } else { None };
    ListedPage { name: "deadLettered", total, records: rows.iter().map(serialize_dead_letter).collect(), next }
}

/// Serializes a dead letter: its id, session and creation time, followed by the members of its payload.
fn serialize_dead_letter(row: &DeadLetterRow) -> Vec<u8> {
    let mut record = ObjectWriter::with_capacity(row.payload.len() + 160);
    record.string("id", &row.id);
    record.string("session_id", &row.session);
    record.string("created_at", &format_rfc3339(row.created_at_ms));
    let mut record = record.unfinished();
    record.push(b',');
    record.extend_from_slice(row.payload.get(1..).unwrap_or(b"}"));
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_list_request(limit: usize) -> ListRequest {
        ListRequest { of: AdminList::Pending, tenant: None, after: None, limit }
    }

    fn list_part_with_keys(keys: &[&str], more: bool) -> ListPart {
        let records = keys.iter().map(|key| ((*key).to_owned(), key.as_bytes().to_vec())).collect();
        ListPart { total: keys.len() as u64, records, more, ..ListPart::default() }
    }

    fn merge_parts_into_page(limit: usize, parts: Vec<ListPart>) -> (String, Option<String>) {
        let page = merge(&test_list_request(limit), parts);
        (String::from_utf8(page.records.join(&b' ')).unwrap(), page.next)
    }

    #[test]
    fn merged_page_has_the_lowest_keys_without_gaps() {
        let all = || vec![list_part_with_keys(&["a", "d"], false), list_part_with_keys(&["b", "c"], false)];
        assert_eq!(merge_parts_into_page(9, all()), ("a b c d".to_owned(), None));
        assert_eq!(merge_parts_into_page(3, all()), ("a b c".to_owned(), Some("c".to_owned())));
        // The second core's next key after c might precede d.
        let more = vec![list_part_with_keys(&["a", "d"], false), list_part_with_keys(&["b", "c"], true)];
        assert_eq!(merge_parts_into_page(9, more), ("a b c".to_owned(), Some("c".to_owned())));
        assert_eq!(
            merge_parts_into_page(9, vec![list_part_with_keys(&["a"], true)]),
            ("a".to_owned(), Some("a".to_owned()))
        );
    }

    #[test]
    fn list_query_is_parsed_and_invalid_values_get_400() {
        let read = |query| {
            ListRequest::read(AdminList::Pending, Target { path: "/", query }).map_err(|refused| refused.status)
        };
        assert_eq!(read(""), Ok(test_list_request(100)));
        let expected =
            ListRequest { tenant: Some("t".to_owned()), after: Some("k".to_owned()), ..test_list_request(7) };
        assert_eq!(read("limit=7&after=k&tenant_id=t"), Ok(expected));
        for query in ["limit=0", "limit=1001", "limit=x", "limit=", "after=%zz"] {
            assert_eq!(read(query), Err(400), "{query}");
        }
    }
}
