//! Reads the relay's list of open questions, which `notify` needs at its first start and after a gap.
//!
//! A failure never stops `notify`, because some proxies answer 503 for every path that they do not forward.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::agenda::{ALERT_BYTES_MAX, ALERTS_MAX};
use crate::commands::client::error::LinkError;
use crate::commands::client::notice;
use crate::commands::client::question_pages::{NO_ROUTE, QuestionPage};
use crate::commands::client::tail::subscription::TailSubscription;

/// The shortest time between a failed request and the next one.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// How the next list may change the agenda. After several gaps, the greatest value applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ListUse {
    AddAndRemove,
    /// The relay has lost its events, so a question that it does not list may still be open.
    AddOnly,
}

pub(super) enum ListOutcome {
    /// All pages, joined into one.
    Listed(QuestionPage),
    NoRoute,
    /// The request failed, now or recently.
    TryLater,
}

pub(super) struct QuestionLister<'a> {
    subscription: &'a TailSubscription<'a>,
    failed_at: Option<Instant>,
}

impl<'a> QuestionLister<'a> {
    pub(super) const fn new(subscription: &'a TailSubscription<'a>) -> Self {
        Self { subscription, failed_at: None }
    }

    pub(super) fn list(&mut self) -> ListOutcome {
        if self.failed_at.is_some_and(|time| time.elapsed() < RETRY_INTERVAL) {
            return ListOutcome::TryLater;
        }
        match self.read_pages() {
            Ok(Some(list)) => {
                self.failed_at = None;
                if list.is_incomplete {
                    notice("too many questions are open to list them all, so some may not be reported");
                }
                ListOutcome::Listed(list)
            }
            Ok(None) => {
                notice(&format!("questions that notify has missed are not reported, because {NO_ROUTE}"));
                ListOutcome::NoRoute
            }
            Err(error) => {
                if self.failed_at.replace(Instant::now()).is_none() {
                    notice(&format!("cannot list the open questions: {error}; trying again later"));
                }
                ListOutcome::TryLater
            }
        }
    }

    /// Reads pages until the list ends or would fill the agenda.
    fn read_pages(&self) -> Result<Option<QuestionPage>, LinkError> {
        let Some(mut list) = QuestionPage::read(self.subscription, None)? else { return Ok(None) };
        while let Some(before) = list.next.take() {
            let bytes: usize = list.questions.iter().map(|question| question.json.len()).sum();
            if list.questions.len() >= ALERTS_MAX || bytes >= ALERT_BYTES_MAX {
                list.is_incomplete = true;
                break;
            }
            let page = QuestionPage::read(self.subscription, Some(&before))?;
            let page = page.ok_or_else(|| LinkError::Failed("a later page is missing".to_owned()))?;
            list.questions.extend(page.questions);
            list.is_incomplete |= page.is_incomplete;
            list.next = page.next;
        }
        Ok(Some(list))
    }
}
