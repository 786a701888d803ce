//! The queries that the store answers.

use super::rows::Question;

/// Any query. [`Question`] is released and cannot gain variants, so a new query goes here.
#[derive(Debug)]
pub(crate) enum StoreQuery {
    Released(Question),
    /// Answered with `Found::DeadLetters`.
    SessionLetters(SessionLetters),
    /// Answered with `Found::Count`: how many dead letters all the pages have.
    SessionLetterCount(SessionLetters),
}

/// A page of one session's dead letters.
#[derive(Debug, Clone)]
pub(crate) struct SessionLetters {
    /// The session's name.
    pub(crate) session: String,
    /// `None` selects the sessions of that name in every tenant.
    pub(crate) tenant: Option<String>,
    /// The page begins after this id.
    pub(crate) after: String,
    pub(crate) limit: usize,
    /// The size limit of the page. The first dead letter is returned even if it is larger.
    pub(crate) bytes_max: usize,
}
