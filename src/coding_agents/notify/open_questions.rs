//! Reads the relay's list of open questions, which `notify` needs at its start and after a gap.
//! It adds what the list lacks from `/history`: large payloads, and whether the user is at the desk.
//!
//! A failure never stops `notify`, because some proxies answer 503 for every path that they do not forward.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use simd_json::json;
use simd_json::prelude::Writable;

use super::alert::hash_event_source_and_id;
use super::alert_tracker::{ALERT_BYTES_MAX, ALERTS_MAX};
use super::presence_event::Presence;
use crate::client::concurrent_reads::get_each_until;
use crate::client::error::LinkError;
use crate::client::event_attributes::{EventAttributes, PRESENCE};
use crate::client::http_client::percent_encode;
use crate::client::print_notice;
use crate::client::question_pages::{NO_ROUTE, QuestionPage};
use crate::client::subscription::TailSubscription;
use crate::wire::json::value_at;

/// The shortest time between a failed request and the next one.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How long `/history` is read for one list. The remaining, older questions are then reported as they are listed.
const HISTORY_TIME: Duration = Duration::from_secs(5);

pub(super) enum ListOutcome {
    /// All pages, joined into one, and the presence events of their sessions.
    Listed(QuestionPage, Vec<Presence>),
    NoRoute,
    /// The request failed, now or recently.
    TryLater,
}

/// Something that the list lacks.
enum Detail {
    /// The presence events of a session.
    Presence,
    /// The whole request of the question with this index.
    Payload(usize),
}

pub(super) struct QuestionLister<'a> {
    subscription: &'a TailSubscription<'a>,
    /// The subscription's capture ceiling.
    capture: &'a str,
    failed_at: Option<Instant>,
}

impl<'a> QuestionLister<'a> {
    pub(super) const fn new(subscription: &'a TailSubscription<'a>, capture: &'a str) -> Self {
        Self { subscription, capture, failed_at: None }
    }

    pub(super) fn list_open_questions(&mut self) -> ListOutcome {
        if self.failed_at.is_some_and(|time| time.elapsed() < RETRY_INTERVAL) {
            return ListOutcome::TryLater;
        }

        match self.read_pages() {
            Ok(Some(mut list)) => {
                self.failed_at = None;
                if let Some(cause) = &list.incompleteness {
                    print_notice(&format!("some open questions may not be reported, because {cause}"));
                }

                let mut presence = Vec::new();
                if let Err(error) = self.fetch_payloads_and_presence(&mut list, &mut presence) {
                    print_notice(&format!("cannot read the details of the listed questions: {error}"));
                }
                ListOutcome::Listed(list, presence)
            }
            Ok(None) => {
                print_notice(&format!("questions that notify has missed are not reported, because {NO_ROUTE}"));
                ListOutcome::NoRoute
            }
            Err(LinkError::Refused(refusal))
                if !refusal.is_from_relay() && matches!(refusal.status, 300..400 | 403) =>
            {
                print_notice(&format!(
                    "questions that notify has missed are not reported, because the request for the open questions got \
                     {refusal}"
                ));
                ListOutcome::NoRoute
            }
            Err(error) => {
                if self.failed_at.replace(Instant::now()).is_none() {
                    print_notice(&format!("cannot list the open questions: {error}; trying again later"));
                }
                ListOutcome::TryLater
            }
        }
    }

    /// Reads pages until the list ends or would fill the tracker.
    fn read_pages(&self) -> Result<Option<QuestionPage>, LinkError> {
        let Some(mut list) = QuestionPage::fetch(self.subscription, None)? else { return Ok(None) };
        while let Some(before) = list.next.take() {
            let bytes: usize = list.questions.iter().map(|question| question.json.len()).sum();
            if list.questions.len() >= ALERTS_MAX || bytes >= ALERT_BYTES_MAX {
                list.incompleteness = Some("there are too many questions for notify".to_owned());
                break;
            }
            let page = QuestionPage::fetch(self.subscription, Some(&before))?;
            let page = page.ok_or_else(|| LinkError::Failed("a later page is missing".to_owned()))?;
            list.questions.extend(page.questions);
            list.incompleteness = page.incompleteness.or(list.incompleteness);
            list.next = page.next;
        }
        Ok(Some(list))
    }

    /// Restores the payloads of truncated requests and reads the presence events, as far as the relay retains them.
    fn fetch_payloads_and_presence(
        &self,
        list: &mut QuestionPage,
        presence: &mut Vec<Presence>,
    ) -> Result<(), LinkError> {
        let deadline = Instant::now() + HISTORY_TIME;
        let (details, targets) = self.plan_detail_requests(list);
        let pages = get_each_until(self.subscription.link, targets, HISTORY_TIME, Some(deadline));
        let mut restored_bytes = 0;

        for (detail, page) in details.into_iter().zip(pages) {
            let page = page?;
            let events = value_at(&page, 0).and_then(|page| page.member("events"));
            let mut events = events.into_iter().flat_map(|list| list.elements()).map(|event| event.text);

            match detail {
                Detail::Presence => presence.extend(events.filter_map(Presence::parse_event)),
                Detail::Payload(index) if restored_bytes < ALERT_BYTES_MAX => {
                    let question = &mut list.questions[index];
                    let key = hash_event_source_and_id(&question.request);
                    if let Some(request) = events.find(|event| hash_event_source_and_id(event) == key) {
                        restored_bytes += request.len();
                        question.request = request.to_owned();
                    }
                }
                Detail::Payload(_) => {}
            }
        }

        Ok(())
    }

    /// Returns what `list` lacks, and the path and query from which to read each detail.
    fn plan_detail_requests(&self, list: &QuestionPage) -> (Vec<Detail>, Vec<String>) {
        let mut sessions = HashSet::new();
        let mut requests = Vec::new();

        for (index, question) in list.questions.iter().enumerate() {
            let attrs = EventAttributes::read(&question.request);
            if sessions.insert(attrs.session.to_string()) {
                requests.push((Detail::Presence, self.history_target(&attrs.session, "type", PRESENCE)));
            }
            if question.is_truncated {
                requests.push((Detail::Payload(index), self.history_target(&attrs.session, "id", &attrs.id)));
            }
        }

        requests.into_iter().unzip()
    }

    /// Returns the path and query for the latest page of a session's events whose `attribute` has this value.
    fn history_target(&self, session: &str, attribute: &str, value: &str) -> String {
        let filter = percent_encode(&json!({attribute: value}).encode());
        format!("/history?session={}&filter={filter}&capture={}", percent_encode(session), self.capture)
    }
}
