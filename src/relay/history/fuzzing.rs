//! The `history_token` fuzz target. The input is the query string of `GET /history`, which two cores answer.

use std::sync::Arc;

use super::{HistoryRequest, LIMIT_MAX, RunningRequest, build_response, send_query};
use crate::engine::service::CoreId;
use crate::limits::Limits;
use crate::protocol::core_ownership::Owners;
use crate::relay::buffer::EventSortKey;
use crate::relay::event::{Fingerprinter, Parser};
use crate::relay::mail::history::HistoryQuery;
use crate::relay::mail::read_progress::ReplayPhase;
use crate::relay::mail::{RelayMail, RelayMailQueue};
use crate::relay::owner::{Owner, snapshot};
use crate::relay::shared::Shared;
use crate::relay::stream_params::SubscriptionLimits;
use crate::wire::json::{Value, scan};
use crate::wire::url::Target;

/// Each session's name, with the `epoch` and `seq` of its events in order of arrival.
const SESSIONS: [(&str, &[(u64, u64)]); 4] = [
    ("s1", &[(0, 1), (0, 3), (0, 2), (0, 2), (1, 0)]),
    ("s2", &[(0, 7), (2, 1)]),
    ("s3", &[(0, 0)]),
    ("s4", &[(1, 1)]),
];

/// Checks that following the `next` tokens, from any `before` token, gives the same items as one large page.
pub fn fuzz_history_token(input: &[u8]) {
    let Ok(query) = str::from_utf8(input) else { return };
    if let Some(key) =
        history_request_target(query).first_query_value_lossy("before").and_then(|token| EventSortKey::parse(&token))
    {
        assert_eq!(EventSortKey::parse(&key.to_url_token()), Some(key));
    }
    let Some(limit) = parse_request(query).map(|request| request.limit) else { return };
    assert!(limit <= LIMIT_MAX);
    let mut cores = cores_with_events();
    // The first occurrence of a parameter counts.
    let (all, after_all) = read_page(&mut cores, &format!("limit={LIMIT_MAX}&{query}"));
    assert_eq!(after_all, None);

    let mut paged = Vec::new();
    let mut next = Some(query.to_owned());
    while let Some(asked) = next {
        let (items, token) = read_page(&mut cores, &asked);
        assert!(items.len() <= limit);
        paged.extend(items);
        assert!(all.starts_with(&paged), "a page repeats or skips an item");
        next = token.map(|token| format!("before={token}&{query}"));
    }
    assert!(limit == 0 || paged == all, "the pages end early");
}

fn history_request_target(query: &str) -> Target<'_> {
    Target { path: "/history", query }
}

fn parse_request(query: &str) -> Option<HistoryRequest> {
    let bounds = SubscriptionLimits::from_limits(&Limits::default());
    HistoryRequest::parse(history_request_target(query), bounds, None, false).ok()
}

fn two_core_owners() -> Owners {
    Owners::with_keys(2, (1, 2))
}

fn cores_with_events() -> [Owner; 2] {
    let shared = Arc::new(Shared { owners: two_core_owners(), ..Shared::new(Limits::default(), 2, false) });
    let mut cores = [0, 1].map(|core| Owner::new(CoreId(core), Arc::clone(&shared), Arc::default()));
    let mut lines = Vec::new();
    for (session, positions) in SESSIONS {
        lines.push(format!(r#"{{"session":"{session}"}}"#));
        for (id, (epoch, seq)) in positions.iter().enumerate() {
            let kind = ["run.started", "tool.requested"][id % 2];
            let head = format!(r#""aep":"0.1","id":"e{id}","type":"{kind}","time":"2026-01-01T12:00:0{id}Z""#);
            lines.push(format!(
                r#"{{{head},"source":"s","agent":"a","session":"{session}","epoch":{epoch},"seq":{seq}}}"#
            ));
        }
        lines.push(String::new());
    }
    snapshot::read(&mut lines.join("\n").as_bytes(), &mut cores.each_mut(), false).expect("the events are valid");
    cores
}

/// Returns a response's items, newest first, and its `next` token.
fn read_page(cores: &mut [Owner], query: &str) -> (Vec<String>, Option<String>) {
    let request = parse_request(query).expect("the relay accepts its own tokens");
    let timeline = Arc::clone(cores[0].timeline());
    let parts = (0..).zip(cores).map(|(core, owner)| Some(run_query(owner, CoreId(core), &request))).collect();
    let body = build_response(RunningRequest { conn: None, in_flight: 0, steps: 0, request, timeline, parts }).body;
    let root = scan(&body).expect("the response is JSON").root;
    let list = |name: &str| -> Vec<String> {
        root.member(name).iter().flat_map(Value::elements).map(|item| item.text.to_owned()).collect()
    };
    let items = list("events").into_iter().rev().chain(list("sessions")).collect();
    (items, root.member("next").and_then(Value::string).map(String::from))
}

fn run_query(owner: &mut Owner, core: CoreId, request: &HistoryRequest) -> Box<HistoryQuery> {
    let mut parser = Parser::lenient(Fingerprinter::new());
    let mut mail = RelayMailQueue::new();
    let mut progress = request.first_query_for_owner(core, &two_core_owners(), owner.timeline());
    loop {
        match progress.phase {
            ReplayPhase::History(query) if query.found.is_finished => return query,
            _ => send_query(&mut mail, core, 0, request, progress),
        }
        let Some((_, RelayMail::Owner(input))) = mail.pop_front() else { panic!("no query was sent") };
        owner.push(core, input);
        while owner.has_work() {
            owner.run(&mut parser, &mut mail);
        }
        let Some((_, RelayMail::Page(page))) = mail.pop_front() else { panic!("the owner sent no page") };
        progress = page.next.expect("the page carries the query");
    }
}
