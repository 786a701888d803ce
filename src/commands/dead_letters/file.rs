//! Accesses dead letters in the database while no relay is running.

use std::error::Error;

use super::{DeadLetterSource, LetterFilter};
use crate::sessions::admin::lists::{self, LIST_BYTES_MAX};
use crate::store::{DeadLetterRow, Edit, Found, OpenStore, Question, SessionLetters, StoreQuery};

pub(super) struct StoredLetters(pub(super) OpenStore);

impl StoredLetters {
    fn found(&self, query: &StoreQuery) -> Result<(Vec<DeadLetterRow>, bool), Box<dyn Error>> {
        match self.0.query(query)? {
            Found::DeadLetters { rows, more } => Ok((rows, more)),
            _ => {
                Err("cannot list the dead letters in delivery.db because of an internal error; please report this bug"
                    .into())
            }
        }
    }
}

impl DeadLetterSource for StoredLetters {
    fn page(&self, filter: LetterFilter<'_>, after: &str, limit: u64) -> Result<Vec<u8>, Box<dyn Error>> {
        let (tenant, after) = (filter.tenant.map(str::to_owned), after.to_owned());
        let (limit, bytes_max) = (usize::try_from(limit)?, LIST_BYTES_MAX);
        let (rows, more) = self.found(&match filter.session.map(str::to_owned) {
            Some(session) => StoreQuery::SessionLetters(SessionLetters { session, tenant, after, limit, bytes_max }),
            None => StoreQuery::Released(Question::DeadLetters { tenant, after: Some(after), limit, bytes_max }),
        })?;
        Ok(lists::dead_letters(rows.len() as u64, &rows, more).response().body.into_owned())
    }

    fn redrive(&self, _: &str, _: bool) -> Result<(), Box<dyn Error>> {
        Err("no relay is running on this data directory; start the relay, then run redrive again".into())
    }

    fn delete(&mut self, id: &str) -> Result<(), Box<dyn Error>> {
        let (rows, _) = self.found(&StoreQuery::Released(Question::DeadLetter(id.to_owned())))?;
        let letter = rows.into_iter().next().ok_or("no such dead letter")?;
        Ok(self.0.edit(&Edit::DropDeadLetter(letter.id))?)
    }
}
