//! Reads dead letters directly from the database: a `delivery.db` that no relay is using, or a store in PostgreSQL.

use std::cell::RefCell;
use std::error::Error;

use super::http_client::DeadLetterClient;
use super::{ActionResult, BulkAction, DeadLetterError, DeadLetterFilter, DeadLetterSource};
use crate::sessions::admin::lists::{self, LIST_BYTES_MAX};
use crate::store::leased::OfflineStore;
use crate::store::{DeadLetterRow, Edit, OpenStore, QueryResult, SessionDeadLetterQuery, StoreQuery};

/// The dead letters in `delivery.db`.
pub(super) struct SqliteDeadLetters(pub(super) OpenStore);

impl DeadLetterSource for SqliteDeadLetters {
    fn read_page(&self, filter: DeadLetterFilter<'_>, after: &str, limit: u64) -> Result<Vec<u8>, Box<dyn Error>> {
        page_as_api_json(self.0.run_query(&page_query(filter, after, limit)?)?)
    }

    fn redrive(&self, _: &str, _: bool) -> Result<(), Box<dyn Error>> {
        Err("no relay is running on this data directory; start the relay, then run redrive again".into())
    }

    fn delete(&mut self, id: &str) -> Result<(), Box<dyn Error>> {
        let (rows, _) = into_dead_letter_rows(self.0.run_query(&StoreQuery::DeadLetter(id.to_owned()))?)?;
        let letter = rows.into_iter().next().ok_or("no such dead letter")?;
        Ok(self.0.edit(&Edit::DropDeadLetter(letter.id))?)
    }
}

/// The dead letters of a store in PostgreSQL. While a relay is active, only that relay may change them.
pub(super) struct PostgresDeadLetters {
    pub(super) store: RefCell<OfflineStore>,
    pub(super) active: Option<DeadLetterClient>,
}

impl DeadLetterSource for PostgresDeadLetters {
    fn read_page(&self, filter: DeadLetterFilter<'_>, after: &str, limit: u64) -> Result<Vec<u8>, Box<dyn Error>> {
        page_as_api_json(self.store.borrow_mut().query(&page_query(filter, after, limit)?)?)
    }

    fn redrive(&self, id: &str, to_all: bool) -> Result<(), Box<dyn Error>> {
        self.active
            .as_ref()
            .ok_or("no relay is active on this store; start one, then run redrive again")?
            .redrive(id, to_all)
    }

    fn delete(&mut self, id: &str) -> Result<(), Box<dyn Error>> {
        match &mut self.active {
            Some(relay) => relay.delete(id),
            None if self.store.get_mut().drop_dead_letter(id)? => Ok(()),
            None => Err(DeadLetterError("no such dead letter".to_owned()).into()),
        }
    }

    fn apply_to_batch(&mut self, action: BulkAction, ids: &[String]) -> Vec<ActionResult> {
        match (&mut self.active, action) {
            (Some(relay), _) => relay.apply_to_batch(action, ids),
            (None, BulkAction::Redrive { .. }) => Vec::new(),
            (None, BulkAction::Drop) => {
                let ids = &ids[..ids.len().min(super::PAGE_RECORDS_MAX as usize)];
                let missing = || -> ActionResult { Err(DeadLetterError("no such dead letter".to_owned()).into()) };

                match self.store.get_mut().drop_dead_letters(ids) {
                    Ok(dropped) => ids.iter().map(|id| if dropped.contains(id) { Ok(()) } else { missing() }).collect(),
                    Err(error) => vec![Err(error)],
                }
            }
        }
    }

    fn lost_results(&self) -> usize {
        self.active.as_ref().map_or(0, |relay| relay.lost_results())
    }
}

fn page_query(filter: DeadLetterFilter<'_>, after: &str, limit: u64) -> Result<StoreQuery, Box<dyn Error>> {
    let tenant = filter.tenant.map(str::to_owned);
    let after = after.to_owned();
    let limit = usize::try_from(limit)?;
    let bytes_max = LIST_BYTES_MAX;
    Ok(match filter.session.map(str::to_owned) {
        Some(session) => {
            StoreQuery::SessionLetters(SessionDeadLetterQuery { session, tenant, after, limit, bytes_max })
        }
        None => StoreQuery::DeadLetters { tenant, after: Some(after), limit, bytes_max },
    })
}

/// Formats a page as the relay's API does.
fn page_as_api_json(found: QueryResult) -> Result<Vec<u8>, Box<dyn Error>> {
    let (rows, more) = into_dead_letter_rows(found)?;
    Ok(lists::dead_letter_page(rows.len() as u64, &rows, more).response().body.into_owned())
}

fn into_dead_letter_rows(found: QueryResult) -> Result<(Vec<DeadLetterRow>, bool), Box<dyn Error>> {
    match found {
        QueryResult::DeadLetters { rows, more } => Ok((rows, more)),
        _ => Err("cannot list the dead letters because of an internal error; please report this bug".into()),
    }
}
