//! `aep-relay dismiss`: closes a session's open questions for all users, without answering them.
//!
//! The status is 1 if no such question is open. Each question that was answerable gets a warning, because its agent may
//! keep waiting. It can still be answered by its id.

use std::error::Error;
use std::io::Write;

use crate::cli::DismissCommand;
use crate::client::error::LinkError;
use crate::client::event_attributes::EventAttributes;
use crate::client::event_builder;
use crate::client::event_output::OutputFormat;
use crate::client::print_notice;
use crate::client::question_pages::{ListedQuestion, NO_ROUTE, QuestionPage};
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::RelayLink;
use crate::client::subscription::{EventSelection, TailSubscription};
use crate::ops::config::Config;
use crate::relay::event::DISMISSAL_EXTENSION;

/// Maximum dismissals per request.
const BATCH_EVENTS: usize = 500;

pub(super) fn run(command: &DismissCommand, config: &Config, out: &mut dyn Write) -> Result<u8, Box<dyn Error>> {
    let link = RelayLink::new(RelayAccess::find_with_localhost_alias(&command.client.relay.url, config));
    let mut having = vec![("session", vec![command.session.clone()])];
    having.extend(command.id.clone().map(|id| ("id", vec![id])));
    // A relay refuses `*` in a filter, so such a name is compared only below.
    having.retain(|(_, values)| !values[0].contains('*'));
    let selection = EventSelection { having, capture: Some("none".to_owned()), ..EventSelection::default() };
    let subscription = TailSubscription::new(&link, &selection)?;

    let mut open = fetch_all_questions(&subscription)?;
    open.retain(|question| {
        let request = EventAttributes::read(&question.request);
        request.session == command.session && command.id.as_ref().is_none_or(|id| request.id == *id)
    });
    if open.is_empty() {
        return Err("no such question is open; `aep-relay questions` lists the sessions and ids".into());
    }

    let format = OutputFormat::for_stdout(command.client.output.json, true);
    open.chunks(BATCH_EVENTS).try_for_each(|batch| dismiss_batch(&link, batch, format, out))?;
    out.flush()?;
    Ok(0)
}

/// Publishes and prints the dismissals. A refused batch is halved until its parts are accepted or the cause is found.
fn dismiss_batch(
    link: &RelayLink,
    questions: &[ListedQuestion],
    format: OutputFormat,
    out: &mut dyn Write,
) -> Result<(), Box<dyn Error>> {
    let events = questions.iter().map(|question| build_dismissal(&EventAttributes::read(&question.request)));
    let events = events.collect::<Result<Vec<_>, _>>()?;

    match link.publish(events.join("\n").as_bytes(), "application/x-ndjson") {
        Ok(_) => {}
        Err(LinkError::Refused(refusal)) if questions.len() > 1 && matches!(refusal.status, 400 | 403 | 413) => {
            let mut halves = questions.chunks(questions.len().div_ceil(2));
            return halves.try_for_each(|half| dismiss_batch(link, half, format, out));
        }
        Err(error) => return Err(error.into()),
    }

    for (question, event) in questions.iter().zip(&events) {
        format.print_event(out, event, &EventAttributes::read(event))?;

        let was_answerable = question.reason.is_none();
        if was_answerable {
            print_notice(&format!(
                "warning: question {} was answerable, and is dismissed for everybody; its agent is connected and may \
                 still wait, so answer it with `aep-relay send`",
                EventAttributes::read(&question.request).id
            ));
        }
    }
    Ok(())
}

fn fetch_all_questions(subscription: &TailSubscription<'_>) -> Result<Vec<ListedQuestion>, Box<dyn Error>> {
    let mut questions = Vec::new();
    let mut before = None;
    loop {
        let page = QuestionPage::fetch(subscription, before.as_deref())?.ok_or(NO_ROUTE)?;
        questions.extend(page.questions);

        before = page.next;
        if before.is_none() {
            return Ok(questions);
        }
    }
}

/// Builds a dismissal. It has the request's `agent`, so that consumers that select that agent receive it.
fn build_dismissal(request: &EventAttributes<'_>) -> Result<String, Box<dyn Error>> {
    let (_, mut event) = event_builder::begin_event("attention.routed", &request.agent);
    event.string("session", &request.session);
    event.string("subject", &request.id);
    event.raw(DISMISSAL_EXTENSION, b"true");
    event_builder::finish_event(event, &[], None, Some(r#"{"via":"dismissal"}"#))
}
