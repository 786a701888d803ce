//! The `aep-relay dlq` commands.
//!
//! They use a running relay's API (`http_client.rs`) or read the database (`database.rs`). Both return pages in the
//! API's format.
//!
//! The commands never create a database. With PostgreSQL, `drop` deletes from the database if no relay is active. The
//! active relay is contacted at its listen address, with its host name in place of `0.0.0.0` or `::`. `--url` needs no
//! database.
//!
//! A session's dead letters are sent in order and in batches (`client/http_pipeline.rs`), so some after a failed one
//! may succeed. An ambiguous session name needs `--tenant-id`.

mod database;
mod http_client;

use std::error::Error;
use std::fmt;
use std::io::Write;

use super::table::TextTable;
use crate::cli::{DeadLetterAction, DeadLetterCommand, DeadLetterSelection};
use crate::ops::config::Config;
use crate::ops::relay_url::RelayUrl;
use crate::server::session_store_location;
use crate::store::leased::OfflineStore;
use crate::store::{DEAD_LETTERS_MAX, DeliveryFile, OpenStore, StoreError};
use crate::wire::json::{Value, value_at};
use database::{PostgresDeadLetters, SqliteDeadLetters};
use http_client::DeadLetterClient;

const PAGE_RECORDS_MAX: u64 = 1000;
/// A longer id is not a relay's, and fails the command.
const ID_BYTES_MAX: usize = 64;
/// The table truncates longer cells, because each of its rows is padded to the widest.
const CELL_CHARS_MAX: usize = 1024;

const LETTER_HEAD: [&str; 7] = ["ID", "FAILED AT", "SESSION", "EVENT", "TYPE", "ATTEMPTS", "ERROR"];

type DeadLetterTable = TextTable<{ LETTER_HEAD.len() }>;

/// An error that concerns one dead letter only, so a bulk command continues with the others.
#[derive(Debug)]
struct DeadLetterError(String);

impl fmt::Display for DeadLetterError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for DeadLetterError {}

/// Selects dead letters. `None` matches every tenant or session.
#[derive(Debug, Clone, Copy, Default)]
struct DeadLetterFilter<'a> {
    tenant: Option<&'a str>,
    session: Option<&'a str>,
}

/// What a bulk command does with each dead letter.
#[derive(Debug, Clone, Copy)]
enum BulkAction {
    Redrive { to_all: bool },
    Drop,
}

type ActionResult = Result<(), Box<dyn Error>>;

/// A running relay, or its database.
trait DeadLetterSource {
    /// Returns up to `limit` records with ids above `after`, in the format of `GET /aep/api/dlq`.
    fn read_page(&self, filter: DeadLetterFilter<'_>, after: &str, limit: u64) -> Result<Vec<u8>, Box<dyn Error>>;

    /// Delivers a dead letter again, to its own session or to all matching tracked subscriptions.
    fn redrive(&self, id: &str, to_all: bool) -> Result<(), Box<dyn Error>>;

    fn delete(&mut self, id: &str) -> Result<(), Box<dyn Error>>;

    /// Applies `action` to the first few of `ids` in one round trip, and returns their results in order. Returns none
    /// if the source takes only one dead letter at a time.
    fn apply_to_batch(&mut self, _action: BulkAction, _ids: &[String]) -> Vec<ActionResult> {
        Vec::new()
    }

    /// Returns how many actions of a batch may have been applied without a result.
    fn lost_results(&self) -> usize {
        0
    }
}

pub(super) fn run(command: &DeadLetterCommand, config: &Config, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    let source = &mut *open_source(command.url.as_ref(), config)?;
    match &command.action {
        DeadLetterAction::List { tenant, session, limit, json } => {
            let shown = if *json { None } else { Some(TextTable::new(LETTER_HEAD)) };
            let filter = DeadLetterFilter { tenant: tenant.as_deref(), session: session.as_deref() };
            print_dead_letter_list(source, filter, limit.unwrap_or(u64::MAX), shown, out)
        }
        DeadLetterAction::Show { id } => print_dead_letter(source, id, out),
        DeadLetterAction::Redrive { selection, to_all } => {
            apply_to_selection(source, BulkAction::Redrive { to_all: *to_all }, selection, out)
        }
        DeadLetterAction::Drop(selection) => apply_to_selection(source, BulkAction::Drop, selection, out),
    }
}

fn apply_to_selection(
    source: &mut dyn DeadLetterSource,
    action: BulkAction,
    selection: &DeadLetterSelection,
    out: &mut dyn Write,
) -> ActionResult {
    let Some(session) = &selection.session else {
        return apply_to_one(source, action, selection.id.as_deref().unwrap_or_default());
    };
    let ids = collect_session_ids(source, session, selection.tenant.as_deref())?;
    apply_to_each_dead_letter(source, action, &ids, out)
}

fn apply_to_one(source: &mut dyn DeadLetterSource, action: BulkAction, id: &str) -> ActionResult {
    match action {
        BulkAction::Redrive { to_all } => source.redrive(id, to_all),
        BulkAction::Drop => source.delete(id),
    }
}

/// Chooses where the dead letters come from: `--url`, the store in PostgreSQL, or the data directory.
fn open_source(url: Option<&RelayUrl>, config: &Config) -> Result<Box<dyn DeadLetterSource>, Box<dyn Error>> {
    if let Some(url) = url {
        return Ok(Box::new(DeadLetterClient::from_url(url, config)));
    }
    if let Some(location) = session_store_location(config) {
        let mut store = OfflineStore::open_existing(&location)?;
        let active = store.lease_holder_address()?.map(|address| DeadLetterClient::new(&address, config));
        return Ok(Box::new(PostgresDeadLetters { store: store.into(), active }));
    }
    match OpenStore::existing(&config.data_dir) {
        Ok(store) => {
            DeliveryFile::find(&config.data_dir).map_or(Ok(()), |file| file.check_not_copied())?;
            Ok(Box::new(SqliteDeadLetters(store)))
        }
        Err(StoreError::Locked(_, address)) if !address.is_empty() => {
            Ok(Box::new(DeadLetterClient::new(&address, config)))
        }
        Err(error) => Err(error.into()),
    }
}

/// Collects the ids of a session's dead letters. A redriven event may fail again, so the list is fixed beforehand.
fn collect_session_ids(
    source: &dyn DeadLetterSource,
    session: &str,
    tenant: Option<&str>,
) -> Result<Vec<String>, Box<dyn Error>> {
    let text = |value: Value<'_>, name: &str| Some(value.member(name)?.string()?.into_owned());
    let mut ids = Vec::new();
    let mut next = Some(String::new());
    while let Some(after) = next {
        let page = source.read_page(DeadLetterFilter { tenant, session: Some(session) }, &after, PAGE_RECORDS_MAX)?;
        let page = Page::parse(&page, &after, PAGE_RECORDS_MAX)?;
        // Dropping a letter cannot be undone, so the command checks the session itself.
        let own = page.records.into_iter().filter(|record| text(*record, "session_id").as_deref() == Some(session));
        ids.extend(own.filter_map(|record| text(record, "id")));
        // Dead letters that arrive during the command may add to a full store's number.
        if ids.len() as u64 > 2 * DEAD_LETTERS_MAX {
            return Err(format!("the list does not end; a relay has at most {DEAD_LETTERS_MAX} dead letters").into());
        }
        next = page.next;
    }
    Ok(ids)
}

/// Applies `action` to each dead letter and reports how many succeeded.
fn apply_to_each_dead_letter(
    source: &mut dyn DeadLetterSource,
    action: BulkAction,
    ids: &[String],
    out: &mut dyn Write,
) -> Result<(), Box<dyn Error>> {
    let mut rest = ids.iter();
    let mut count = 0;
    let mut failure = None;
    let mut must_stop = false;

    while !must_stop && let Some(first) = rest.as_slice().first() {
        let mut results = source.apply_to_batch(action, rest.as_slice());
        if results.is_empty() {
            results.push(apply_to_one(source, action, first));
        }

        for (result, id) in results.into_iter().zip(&mut rest) {
            match result {
                Ok(()) => count += 1,
                Err(_) if must_stop => {}
                Err(error) => {
                    failure = Some(format!("{id} failed: {error}"));
                    must_stop = !error.is::<DeadLetterError>();
                }
            }
        }
    }

    let done = if matches!(action, BulkAction::Drop) { "dropped" } else { "redriven" };
    let summary = format!("{count} of {} dead letters {done}", ids.len());
    let uncertain = source.lost_results().min(ids.len() - count);
    match failure {
        Some(failure) if uncertain > 0 => {
            Err(format!("{summary}, and up to {uncertain} more whose responses were lost; {failure}").into())
        }
        Some(failure) => Err(format!("{summary}; {failure}").into()),
        None => Ok(writeln!(out, "{summary}")?),
    }
}

/// Prints up to `limit` records, in `table` or else as JSON lines.
fn print_dead_letter_list(
    source: &dyn DeadLetterSource,
    filter: DeadLetterFilter<'_>,
    mut limit: u64,
    mut table: Option<DeadLetterTable>,
    out: &mut dyn Write,
) -> Result<(), Box<dyn Error>> {
    let mut after = String::new();
    while limit > 0 {
        let count = limit.min(PAGE_RECORDS_MAX);
        let page = source.read_page(filter, &after, count)?;
        let Page { records, next } = Page::parse(&page, &after, count)?;

        let text = match &mut table {
            Some(table) => table.format_page(records.iter().copied().map(dead_letter_table_cells)),
            None => records.iter().map(|record| format!("{}\n", record.text)).collect(),
        };
        out.write_all(text.as_bytes())?;

        limit -= records.len() as u64;
        match next {
            Some(next) => after = next,
            None => break,
        }
    }

    Ok(out.flush()?)
}

fn dead_letter_table_cells(record: Value<'_>) -> [String; LETTER_HEAD.len()] {
    let text = |value: Option<Value<'_>>| {
        let whole = value.and_then(|value| value.string().or(Some(value.text.into()))).unwrap_or_default();
        whole.chars().take(CELL_CHARS_MAX).collect::<String>()
    };
    let of = |member| text(record.member(member));
    [
        of("id"),
        of("created_at"),
        of("session_id"),
        of("original_event_id"),
        text(record.member("original_event").and_then(|event| event.member("type"))),
        of("attempts"),
        text(record.member("last_error").and_then(|error| error.member("message"))),
    ]
}

fn print_dead_letter(source: &dyn DeadLetterSource, id: &str, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    // All ids have the same length, so the record is the first after `id` with its last character decremented.
    let mut before = id.to_owned();
    if let Some(last) = before.pop() {
        before.extend((char::MIN..last).next_back());
    }
    let page = source.read_page(DeadLetterFilter::default(), &before, 1)?;
    let record = Page::parse(&page, &before, 1)?.records.pop();
    let record = record.filter(|record| record.member("id").and_then(Value::string).is_some_and(|found| found == id));
    writeln!(out, "{}", record.ok_or("no such dead letter")?.text)?;
    Ok(out.flush()?)
}

/// A page of dead letters.
struct Page<'a> {
    records: Vec<Value<'a>>,
    next: Option<String>,
}

impl<'a> Page<'a> {
    /// Reads the response to a request for `limit` records that follow `after`. The JSON is not validated, because its
    /// events may already be nested to the depth limit.
    fn parse(page: &'a [u8], after: &str, limit: u64) -> Result<Self, Box<dyn Error>> {
        const NOT_A_LIST: &str = "the response is not a list of dead letters; check that the relay is still running";
        let page = value_at(std::str::from_utf8(page)?, 0).ok_or(NOT_A_LIST)?;
        let records = page.member("records").into_iter().flat_map(|list| list.elements());
        let records: Vec<_> = records.take(PAGE_RECORDS_MAX as usize + 1).collect();
        let next = page.member("next").and_then(Value::string).map(|next| next.into_owned());

        if records.len() as u64 > limit {
            return Err(format!("the response has more dead letters than the requested limit of {limit}").into());
        }
        if records.iter().filter_map(|record| record.member("id")).any(|id| id.text.len() > ID_BYTES_MAX) {
            return Err(format!("the response has an id above the limit of {ID_BYTES_MAX} bytes").into());
        }
        if next.as_deref().is_some_and(|next| next <= after || records.is_empty()) {
            return Err("the list of dead letters does not advance; check that no proxy caches it".into());
        }
        Ok(Self { records, next })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Serves these ids in pages of two.
    struct FakeDeadLetters(&'static [&'static str]);

    impl DeadLetterSource for FakeDeadLetters {
        fn read_page(&self, filter: DeadLetterFilter<'_>, after: &str, limit: u64) -> Result<Vec<u8>, Box<dyn Error>> {
            assert!(filter.tenant.is_none() && (1..=PAGE_RECORDS_MAX).contains(&limit));
            let mut rest = self.0.iter().filter(|id| **id > after);
            let page: Vec<&&str> = rest.by_ref().take(usize::try_from(limit.min(2))?).collect();
            let records: Vec<String> = page.iter().map(|id| format!("{{\"id\":\"{id}\"}}")).collect();
            let next = rest.next().and(page.last()).map(|last| format!(",\"next\":\"{last}\"")).unwrap_or_default();
            Ok(format!("{{\"records\":[{}]{next}}}", records.join(",")).into_bytes())
        }

        fn redrive(&self, _: &str, _: bool) -> Result<(), Box<dyn Error>> {
            Err("not asked for".into())
        }

        fn delete(&mut self, id: &str) -> Result<(), Box<dyn Error>> {
            self.redrive(id, false)
        }
    }

    const LETTERS: FakeDeadLetters = FakeDeadLetters(&["dl_09", "dl_0a", "dl_0b", "dl_10", "dl_1f"]);

    #[test]
    fn list_reads_pages_until_the_end_or_the_limit() {
        let listed = |letters: &FakeDeadLetters, limit| {
            let mut out = Vec::new();
            print_dead_letter_list(letters, DeadLetterFilter::default(), limit, None, &mut out).unwrap();
            String::from_utf8(out).unwrap().replace("{\"id\":\"dl_", "").replace("\"}\n", " ")
        };
        assert_eq!(listed(&LETTERS, u64::MAX), "09 0a 0b 10 1f ");
        assert_eq!(listed(&LETTERS, 3), "09 0a 0b ");
        assert_eq!(listed(&LETTERS, 4), "09 0a 0b 10 ");
        assert_eq!(listed(&LETTERS, 0), "");
        assert_eq!(listed(&FakeDeadLetters(&[]), 9), "");
    }

    #[test]
    fn page_that_exceeds_its_limits_or_does_not_advance_is_refused() {
        let long_id = format!(r#"{{"records":[{{"id":"{}"}}]}}"#, "x".repeat(ID_BYTES_MAX));
        for (page, expected) in [
            (r#"{"records":[{},{}],"next":"c"}"#, ""),
            (r#"{"records":[]}"#, ""),
            (r#"{"records":[{},{},{}]}"#, "limit of 2"),
            (&long_id, "limit of 64 bytes"),
            (r#"{"records":[{}],"next":"b"}"#, "does not advance"),
            (r#"{"records":[],"next":"c"}"#, "does not advance"),
        ] {
            let error = Page::parse(page.as_bytes(), "b", 2).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(error.contains(expected) && error.is_empty() == expected.is_empty(), "{page}: {error}");
        }
    }

    #[test]
    fn a_long_cell_is_truncated() {
        let record = format!(r#"{{"original_event":{{"type":"{}"}}}}"#, "a".repeat(70_000));
        assert_eq!(dead_letter_table_cells(value_at(&record, 0).unwrap())[4].len(), CELL_CHARS_MAX);
    }

    #[test]
    fn a_record_has_a_cell_in_each_column() {
        let record = r#"{"id":"dl_1","created_at":"noon","session_id":"s","original_event_id":"e","attempts":3,
            "original_event":{"type":"task.submitted"},"last_error":{"message":"no room"}}"#;
        let expected = ["dl_1", "noon", "s", "e", "task.submitted", "3", "no room"];
        assert_eq!(dead_letter_table_cells(value_at(record, 0).unwrap()), expected);
        assert_eq!(dead_letter_table_cells(value_at("{}", 0).unwrap()), [""; LETTER_HEAD.len()]);
    }

    #[test]
    fn show_finds_a_dead_letter_only_by_its_exact_id() {
        let shown = |id: &str| {
            let mut out = Vec::new();
            print_dead_letter(&LETTERS, id, &mut out)
                .map(|()| String::from_utf8(out).unwrap())
                .map_err(|error| error.to_string())
        };
        for id in LETTERS.0 {
            assert_eq!(shown(id), Ok(format!("{{\"id\":\"{id}\"}}\n")));
        }
        for id in ["", "dl_", "dl_0", "dl_08", "dl_0c", "dl_1g", "dl_100", "ü"] {
            assert_eq!(shown(id), Err("no such dead letter".to_owned()), "{id}");
        }
    }
}
