//! Lists for the administrator (contract §6): what is asked, a page made of every core's records, and what a record
//! says.
//!
//! Keys are texts that sort as the records do, the newest last. Where a page ends, its last key is where the next one
//! begins, so nothing is told twice or left out, whatever comes and goes meanwhile.

use std::borrow::Cow;

use crate::engine::service::Response;
use crate::protocol::moment::date_time;
use crate::store::DeadLetterRow;
use crate::wire::http1::answer::json_response;
use crate::wire::json::{ObjectWriter, array};
use crate::wire::url::Target;

use super::super::error;

/// Bytes of a page's records; the first one always comes.
pub const LIST_BYTES_MAX: usize = 1 << 20;
/// Records of a page: by default, and at most.
const LIMITS: [usize; 2] = [100, 1000];

/// What a list is of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdminList {
    /// Deliveries that nobody has settled.
    Pending,
    /// Subscriptions.
    Subscriptions,
    /// Dead letters.
    DeadLetters,
}

/// A page that is asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListAsk {
    /// What of.
    pub of: AdminList,
    /// Whose; none: everybody's.
    pub tenant: Option<String>,
    /// Behind this key.
    pub after: Option<String>,
    /// So many records at most.
    pub limit: usize,
}

/// What one core has for a page.
#[derive(Debug, Default)]
pub struct ListPart {
    /// Records that there are in all.
    total: u64,
    /// The first of those asked for, each with its key, in order.
    records: Vec<(String, Vec<u8>)>,
    /// Of these records.
    bytes: usize,
    /// Whether there are more.
    more: bool,
}

/// A page as it is answered.
#[derive(Debug)]
pub struct ListedPage {
    /// The member that tells how many records there are in all.
    pub name: &'static str,
    /// How many.
    pub total: u64,
    /// The records, as JSON.
    pub records: Vec<Vec<u8>>,
    /// Where the next page begins, if there is one.
    pub next: Option<String>,
}

impl ListAsk {
    /// What a request's query asks for.
    ///
    /// # Errors
    /// 400: a limit that is none, or a value that does not decode.
    pub fn read(of: AdminList, target: Target<'_>) -> Result<Self, Response> {
        let text = |name: &str| {
            target
                .first(name)
                .transpose()
                .map_err(|_| error::refusal(400, format!("{name}: must be percent-encoded UTF-8")))
        };
        let owned = |text: Option<Cow<'_, str>>| text.map(Cow::into_owned);
        let [default, most] = LIMITS;
        let limit = match text("limit")? {
            None => default,
            Some(limit) => limit
                .parse()
                .ok()
                .filter(|limit| (1..=most).contains(limit))
                .ok_or_else(|| error::refusal(400, format!("limit: must be a whole number from 1 to {most}")))?,
        };
        Ok(Self { of, tenant: owned(text("tenant_id")?), after: owned(text("after")?), limit })
    }

    /// Whether a record of that tenant is asked for.
    #[must_use]
    pub fn is_of(&self, tenant: Option<&str>) -> bool {
        self.tenant.is_none() || self.tenant.as_deref() == tenant
    }
}

impl ListPart {
    /// A part without records yet, of so many that there are in all.
    #[must_use]
    pub fn of(total: u64) -> Self {
        Self { total, ..Self::default() }
    }

    /// Adds a record, which comes behind all before it. Answers whether the part takes more.
    pub fn push(&mut self, ask: &ListAsk, key: String, record: Vec<u8>) -> bool {
        let bytes = self.bytes + record.len();
        if self.records.len() >= ask.limit || (bytes > LIST_BYTES_MAX && !self.records.is_empty()) {
            self.more = true;
            return false;
        }
        self.bytes = bytes;
        self.records.push((key, record));
        true
    }
}

/// One page of what all cores have.
#[must_use]
pub fn merge(ask: &ListAsk, parts: Vec<ListPart>) -> ListedPage {
    let total = parts.iter().map(|part| part.total).sum();
    // A core that has more has nothing to say of what lies behind its last record.
    let known_to =
        parts.iter().filter(|part| part.more).filter_map(|part| part.records.last()).map(|(key, _)| key).min();
    let known_to = known_to.cloned();
    let mut records: Vec<_> = parts.into_iter().flat_map(|part| part.records).collect();
    records.sort_unstable();
    let mut page = ListPart::default();
    for (key, record) in records {
        if known_to.as_ref().is_some_and(|last| key > *last) || !page.push(ask, key, record) {
            page.more = true;
            break;
        }
    }
    let next = page.records.last().filter(|_| page.more || known_to.is_some()).map(|(key, _)| key.clone());
    let records = page.records.into_iter().map(|(_, record)| record).collect();
    let name = if ask.of == AdminList::Pending { "pending" } else { "subscriptions" };
    ListedPage { name, total, records, next }
}

impl ListedPage {
    /// `{"pending":n,"records":[…],"next"?}`. The subscriptions are themselves what the name stands for.
    #[must_use]
    pub fn response(&self) -> Response {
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

/// A page of dead letters as they lie in the file, of so many that there are in all.
#[must_use]
pub fn dead_letters(total: u64, rows: &[DeadLetterRow], more: bool) -> ListedPage {
    let next = rows.last().filter(|_| more).map(|row| row.id.clone());
    ListedPage { name: "deadLettered", total, records: rows.iter().map(dead_letter).collect(), next }
}

/// The record of a dead letter: its id, and all that is told of it.
fn dead_letter(row: &DeadLetterRow) -> Vec<u8> {
    let mut record = ObjectWriter::with_capacity(row.payload.len() + 160);
    record.string("id", &row.id);
    record.string("session_id", &row.session);
    record.string("created_at", &date_time(row.created_at_ms));
    let mut record = record.unfinished();
    record.push(b',');
    record.extend_from_slice(row.payload.get(1..).unwrap_or(b"}"));
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(limit: usize) -> ListAsk {
        ListAsk { of: AdminList::Pending, tenant: None, after: None, limit }
    }

    fn part(keys: &[&str], more: bool) -> ListPart {
        let records = keys.iter().map(|key| ((*key).to_owned(), key.as_bytes().to_vec())).collect();
        ListPart { total: keys.len() as u64, records, bytes: 0, more }
    }

    fn merged(limit: usize, parts: Vec<ListPart>) -> (String, Option<String>) {
        let page = merge(&ask(limit), parts);
        (String::from_utf8(page.records.join(&b' ')).unwrap(), page.next)
    }

    #[test]
    fn a_page_has_the_first_of_all_parts_and_no_gap() {
        let all = || vec![part(&["a", "d"], false), part(&["b", "c"], false)];
        assert_eq!(merged(9, all()), ("a b c d".to_owned(), None));
        assert_eq!(merged(3, all()), ("a b c".to_owned(), Some("c".to_owned())));
        // The second core has more behind c: whether it comes before d is not known.
        let more = vec![part(&["a", "d"], false), part(&["b", "c"], true)];
        assert_eq!(merged(9, more), ("a b c".to_owned(), Some("c".to_owned())));
        assert_eq!(merged(9, vec![part(&["a"], true)]), ("a".to_owned(), Some("a".to_owned())));
    }

    #[test]
    fn a_query_says_what_is_wanted() {
        let read =
            |query| ListAsk::read(AdminList::Pending, Target { path: "/", query }).map_err(|refused| refused.status);
        assert_eq!(read(""), Ok(ask(100)));
        let expected = ListAsk { tenant: Some("t".to_owned()), after: Some("k".to_owned()), ..ask(7) };
        assert_eq!(read("limit=7&after=k&tenant_id=t"), Ok(expected));
        for query in ["limit=0", "limit=1001", "limit=x", "limit=", "after=%zz"] {
            assert_eq!(read(query), Err(400), "{query}");
        }
    }
}
