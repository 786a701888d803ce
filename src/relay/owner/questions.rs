//! The owner's table of open questions: feeds it, reports its changes to the metrics and the history thread, and reads
//! its pages for `GET /questions`.

use std::sync::Arc;
use std::time::Duration;

use tracing::warn;

use super::{Owner, OwnerWork};
use crate::base::log_throttle::LogThrottle;
use crate::base::time::{Deadline, Now};
use crate::engine::service::{CoreId, Outbox};
use crate::protocol::moment::unix_millis;
use crate::relay::event::{Capture, Event, Position};
use crate::relay::filter::Filter;
use crate::relay::filter::partial_attribute_match::{GroupMatch, KnownAttributes};
use crate::relay::mail::cluster::{ClusterRequest, StreamPageRequest};
use crate::relay::mail::history::{
    EventListing, HistoryQuery, HistoryTarget, add_item_if_fits, mark_questions_answerable_or_not, render_event,
    write_answerable_member,
};
use crate::relay::mail::read_progress::ReplayPhase;
use crate::relay::mail::replay_page::{Page, PageRequest};
use crate::relay::mail::{RelayMail, RelayMailQueue};
use crate::relay::questions::QuestionTable;
use crate::relay::questions::closing_rules::{Question, RESPONSE};
use crate::relay::questions::unclaimed_sessions::SessionClaim;
use crate::relay::withheld_keys::is_unowned_session;
use crate::wire::json::{self, ObjectWriter};

/// The shortest time between two sweeps, each of which visits all questions.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// The longest wait for an expiry, because the wall clock can jump.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// One step ends after about this many bytes of work.
const STEP_BYTES: usize = 256 << 10;
/// The work of examining one question, in bytes.
const QUESTION_COST: usize = 256;

/// The times of the table's sweeps.
#[derive(Debug, Default)]
pub(super) struct SweepSchedule {
    due: Option<Deadline>,
    earliest: Option<Deadline>,
    overflow_log: LogThrottle,
}

impl SweepSchedule {
    /// Removes the expired questions and updates the metrics. If the last sweep was too recent, schedules the next.
    fn sweep_if_due(&mut self, out: &dyn Outbox, questions: &mut QuestionTable) {
        let now = out.now();
        if self.earliest.is_some_and(|earliest| !earliest.is_due(now)) {
            self.due = self.earliest;
            return;
        }

        let now_ms = unix_millis(out.time_of_day());
        let summary = questions.remove_expired_and_summarize(now_ms);
        let wait = summary.next_ms.map(|next_ms| Duration::from_millis(next_ms - now_ms));
        self.due = wait.map(|wait| now.after(wait.clamp(SWEEP_INTERVAL, WAIT_MAX)));
        self.earliest = Some(now.after(SWEEP_INTERVAL));
        let metrics = out.metrics();
        metrics.open_questions.set(summary.open.count);
        metrics.oldest_question_seconds.set_start_time(summary.open.oldest_ms);
        metrics.answerable_questions.set(summary.answerable.count);
        metrics.oldest_answerable_question_seconds.set_start_time(summary.answerable.oldest_ms);
        let dropped = questions.take_dropped_count();
        metrics.questions_dropped.add(dropped);
        self.log_dropped_questions(dropped, now);
    }

    fn log_dropped_questions(&self, dropped: u64, now: Now) {
        if dropped > 0 && self.overflow_log.record_and_count_if_due(now).is_some() {
            warn!(
                dropped,
                "a principal or a session has too many open questions, so /questions omits some; to prevent \
                 that, dismiss abandoned questions, give questions an expires_at or raise AEP_BUFFER_BYTES"
            );
        }
    }
}

impl Owner {
    pub(in crate::relay) fn questions(&self) -> &QuestionTable {
        &self.questions
    }

    pub(in crate::relay) fn questions_mut(&mut self) -> &mut QuestionTable {
        &mut self.questions
    }

    /// Applies the event that has just been buffered. `publisher` is the key of its principal.
    #[inline(never)]
    pub(super) fn track_question(&mut self, session: &str, event: &Event<'_>, publisher: u64) {
        if let Some(time) = self.time_of_day {
            self.questions.set_time(unix_millis(time));
        }
        self.questions.apply_event(event, self.arrival, publisher);
        // A request can arrive after the first event of a later epoch.
        if let Some(highest) =
            self.directory.find_buffer_or_tombstone(session).and_then(|kept| kept.watermarks().highest_admitted())
        {
            self.questions.close_before_epoch(session, highest.epoch);
        }
    }

    /// Tells the table about a session's claimants. In a cluster, the cluster thread does that instead.
    #[inline(never)]
    pub(super) fn update_question_table_claimant(&mut self, session: &str) {
        if !self.store.tracks_claims() {
            let claimants = self.commands.claimants(session);
            let client = claimants.last().and_then(|newest| newest.control.client_key());
            self.questions.set_claim(session, SessionClaim { client, is_held: !claimants.is_empty() });
        }
    }

    /// Returns the highest position that a client may see among a session's questions. The store may have forgotten the
    /// session, and an event at a lower position would not close them.
    pub(super) fn last_question_position(&self, listing: &EventListing, filter: &Filter) -> Option<Position> {
        let is_visible = |event: &Event<'_>| {
            filter.grants().is_none_or(|read| read.allows_event(event))
                || listing.publish.as_ref().is_some_and(|publish| publish.allows_event(event))
        };

        let last = self.questions.session_events(&listing.session).max_by_key(Event::position);
        last.filter(is_visible)?.position()
    }

    /// Returns when [`Owner::maintain_questions`] is next due.
    #[inline]
    pub(crate) fn question_maintenance_deadline(&self) -> Option<Deadline> {
        if self.questions.is_changed() { Some(Deadline(0)) } else { self.sweeps.due }
    }

    /// Sends the table's changes to the history thread, and sweeps the table if that is due.
    #[cold]
    pub(crate) fn maintain_questions(&mut self, out: &dyn Outbox) {
        self.sweeps.sweep_if_due(out, &mut self.questions);
        let changes = self.questions.take_journal_changes();
        if !changes.is_empty() {
            self.store.save_question_changes(self.core, changes);
        }
    }

    /// Continues a query for questions, and sends it back. In a cluster, it returns through the cluster thread, which
    /// knows the claims.
    #[cold]
    pub(super) fn list_questions(
        &mut self,
        sent: &mut RelayMailQueue,
        consumer_core: CoreId,
        mut request: PageRequest,
        spent: &mut OwnerWork,
    ) {
        let ReplayPhase::History(query) = &mut request.progress.phase else { return };
        let scanned = read_next_questions(&self.questions, &request.filter, query);
        spent.add_lookup_cost(None, scanned);
        spent.scanned += scanned;
        spent.largest = scanned.max(spent.largest);
        if let Some(link) = self.store.cluster_link()
            && query.needs_answerable_check()
        {
            let read = Box::new(StreamPageRequest { consumer_core, request, cached: None });
            return (link.send)(self.core, ClusterRequest::Routes(read));
        }
        mark_questions_answerable_or_not(query, |session| {
            self.commands.find_target_connection(session, RESPONSE).err().map(|(code, _)| code)
        });
        let page = Page::new(request.requester, Some(request.progress), request.memory);
        sent.push_back((consumer_core, RelayMail::Page(Box::new(page))));
    }
}

/// Adds the next matching questions to a query's results. Returns the work done, in bytes.
fn read_next_questions(table: &QuestionTable, filter: &Filter, query: &mut HistoryQuery) -> usize {
    let HistoryQuery { target: HistoryTarget::Questions(listing), found, .. } = query else { return 0 };
    found.is_incomplete = table.may_lack_questions_until_ms(filter.grants()) > listing.now_ms;

    let mut work = 0;
    // Later questions are left to the stream.
    let end = listing.before.min(query.until.map_or(u64::MAX, |until| until.saturating_add(1)));
    for (arrival, question) in table.questions_before_arrival(end) {
        if work >= STEP_BYTES {
            return work;
        }
        work += QUESTION_COST;
        listing.before = arrival;

        let request = question.request_event();
        let session = request.session().unwrap_or_default();
        let is_wanted = listing.session.as_deref().is_none_or(|wanted| wanted == session)
            && !question.has_expired(listing.now_ms)
            && query.times.contains(&question.asked_at_ms())
            && filter.matches(&request)
            && !is_unowned_session(listing.cell.as_deref(), session);
        if !is_wanted {
            continue;
        }

        found.has_more = found.items.len() >= query.limit;
        if found.has_more {
            break;
        }

        work += request.raw().len();
        let index = found.items.len();
        if !add_item_if_fits(found, arrival, render_question_json(question, filter, query.ceiling), query.bytes_max) {
            break;
        }

        let (_, item) = &mut found.items[index];
        if question.has_moved_to_terminal() {
            write_answerable_member(item, Some("terminal"));
        } else if !grants_allow_answering(listing.commands.as_deref(), session) {
            write_answerable_member(item, Some("unauthorized"));
        } else {
            listing.unrouted.push((index, Arc::from(session)));
        }
    }

    found.is_finished = true;
    work
}

/// Returns whether the client's command grants allow some answer in a session.
fn grants_allow_answering(commands: Option<&Filter>, session: &str) -> bool {
    let known = KnownAttributes { session: Some(session), kind: Some(RESPONSE), ..KnownAttributes::default() };
    commands.is_some_and(|commands| commands.match_known_attributes(known) != GroupMatch::None)
}

/// Returns a question's item, without its `answerable` member and its closing brace.
fn render_question_json(question: &Question, filter: &Filter, ceiling: Capture) -> Vec<u8> {
    let render = |event: Event<'_>| render_event(&event, filter, ceiling);
    let mut item = ObjectWriter::default();
    item.raw("event", &render(question.request_event()));
    if question.update_events().next().is_some() {
        let readable =
            question.update_events().filter(|update| filter.grants().is_none_or(|grants| grants.allows_event(update)));
        item.raw("updates", &json::array(readable.map(render)));
    }
    if question.is_truncated() {
        item.raw("truncated", b"true");
    }
    item.unfinished()
}
