//! The owner's part of `GET /questions`: reads a page of its table, and adds whether each question can be answered.

use std::sync::Arc;

use super::{Owner, OwnerWork};
use crate::engine::service::CoreId;
use crate::relay::event::{Capture, Event};
use crate::relay::filter::Filter;
use crate::relay::filter::group_match::{GroupMatch, KnownAttributes};
use crate::relay::mail::cluster::{ClusterRequest, StreamPageRequest};
use crate::relay::mail::history::{
    HistoryQuery, HistoryTarget, add_answerability, add_item_if_fits, render_event, write_answerable,
};
use crate::relay::mail::read_progress::ReplayPhase;
use crate::relay::mail::replay_page::{Page, PageRequest};
use crate::relay::mail::{RelayMail, RelayMailQueue};
use crate::relay::questions::QuestionTable;
use crate::relay::questions::rules::{Question, RESPONSE};
use crate::wire::json::{self, ObjectWriter};

/// One step ends after about this many bytes of work.
const STEP_BYTES: usize = 256 << 10;
/// The work of examining one question, in bytes.
const QUESTION_COST: usize = 256;

impl Owner {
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
        spent.count_lookup(None, scanned);
        spent.scanned += scanned;
        spent.largest = scanned.max(spent.largest);
        if let Some(link) = self.cluster.as_ref().filter(|_| query.needs_answerability()) {
            let read = Box::new(StreamPageRequest { consumer_core, request, cached: None });
            return (link.send)(self.core, ClusterRequest::Routes(read));
        }
        add_answerability(query, |session| self.commands.find_target(session, RESPONSE).err().map(|(code, _)| code));
        let page = Page::new(request.requester, Some(request.progress), request.memory);
        sent.push_back((consumer_core, RelayMail::Page(Box::new(page))));
    }
}

/// Adds the next matching questions to a query's results. Returns the work done, in bytes.
fn read_next_questions(table: &QuestionTable, filter: &Filter, query: &mut HistoryQuery) -> usize {
    let HistoryQuery { target: HistoryTarget::Questions(listing), found, .. } = query else { return 0 };
    found.is_incomplete = table.incomplete_until(filter.grants()) > listing.now_ms;
    let mut work = 0;
    // Later questions are left to the stream.
    let end = listing.before.min(query.until.map_or(u64::MAX, |until| until.saturating_add(1)));
    for (arrival, question) in table.questions_before(end) {
        if work >= STEP_BYTES {
            return work;
        }
        work += QUESTION_COST;
        listing.before = arrival;
        let request = question.request();
        let session = request.session().unwrap_or_default();
        let is_wanted = listing.session.as_deref().is_none_or(|wanted| wanted == session)
            && !question.has_expired(listing.now_ms)
            && query.times.contains(&question.asked_ms())
            && filter.matches(&request);
        if !is_wanted {
            continue;
        }
        found.has_more = found.items.len() >= query.limit;
        if found.has_more {
            break;
        }
        work += request.raw().len();
        let index = found.items.len();
        if !add_item_if_fits(found, arrival, render_item(question, filter, query.ceiling), query.bytes_max) {
            break;
        }
        let (_, item) = &mut found.items[index];
        if question.is_in_terminal() {
            write_answerable(item, Some("terminal"));
        } else if !may_answer(listing.commands.as_deref(), session) {
            write_answerable(item, Some("unauthorized"));
        } else {
            listing.unrouted.push((index, Arc::from(session)));
        }
    }
    found.is_finished = true;
    work
}

/// Returns whether the client's command grants allow some answer in a session.
fn may_answer(commands: Option<&Filter>, session: &str) -> bool {
    let known = KnownAttributes { session: Some(session), kind: Some(RESPONSE), ..KnownAttributes::default() };
    commands.is_some_and(|commands| commands.matches_group(known) != GroupMatch::None)
}

/// Returns a question's item, without its `answerable` member and its closing brace.
fn render_item(question: &Question, filter: &Filter, ceiling: Capture) -> Vec<u8> {
    let render = |event: Event<'_>| render_event(&event, filter, ceiling);
    let mut item = ObjectWriter::default();
    item.raw("event", &render(question.request()));
    if question.updates().next().is_some() {
        let readable = question.updates().filter(|update| filter.grants().is_none_or(|grants| grants.allows(update)));
        item.raw("updates", &json::array(readable.map(render)));
    }
    if question.is_truncated() {
        item.raw("truncated", b"true");
    }
    item.unfinished()
}
