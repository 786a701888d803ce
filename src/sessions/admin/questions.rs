//! What cores ask each other for the administrator, and what they answer.

use std::sync::Arc;

use super::lists::{ListAsk, ListPart};
use crate::store::DeadLetterRow;

/// What every core is asked.
#[derive(Debug, Clone)]
pub enum AdminAsk {
    /// Some of its records.
    List(Arc<ListAsk>),
    /// To deliver a dead letter again.
    Redrive {
        /// The dead letter.
        letter: Arc<DeadLetterRow>,
        /// Whether it goes to every matching tracked subscription of its tenant, instead of its own session.
        is_afresh: bool,
    },
    /// To delete the subscription with this id, if it belongs to this tenant or none is given.
    Unsubscribe(Arc<str>, Option<Arc<str>>),
}

/// What a core answers.
#[derive(Debug)]
pub enum AdminPart {
    /// To [`AdminAsk::List`].
    List(ListPart),
    /// To [`AdminAsk::Redrive`]: how many subscriptions have it; none if nothing can be stored.
    Redriven(Option<usize>),
    /// To [`AdminAsk::Unsubscribe`]: whether this core had the subscription; none if its end cannot be stored.
    Unsubscribed(Option<bool>),
}
