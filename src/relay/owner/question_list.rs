//! The owner's part of `GET /questions`: reads a page of its table, and adds whether each question can be answered.

use std::sync::Arc;

use super::{Owner, OwnerWork};
use crate::engine::service::CoreId;
use crate::relay::event::{Capture, Event};
use crate::relay::filter::Filter;
use crate::relay::filter::partial_attribute_match::{GroupMatch, KnownAttributes};
use crate::relay::mail::cluster::{ClusterRequest, StreamPageRequest};
use crate::relay::mail::history::{
    HistoryQuery, HistoryTarget, add_item_if_fits, mark_questions_answerable_or_not, render_event,
    write_answerable_member,
};
use crate::relay::mail::read_progress::ReplayPhase;
use crate::relay::mail::replay_page::{Page, PageRequest};
use crate::relay::mail::{RelayMail, RelayMailQueue};
use crate::relay::questions::QuestionTable;
use crate::relay::questions::closing_rules::{Question, RESPONSE};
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
