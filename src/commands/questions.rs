//! `aep-relay questions`: lists the open questions, the newest first.
//!
//! Each JSON line is one item of `/questions`. An incomplete list gets a notice and status 0.

use std::collections::BTreeSet;
use std::error::Error;
use std::io::{self, Write};
use std::time::Duration;

use crate::cli::QuestionsCommand;
use crate::client::event_attributes::EventAttributes;
use crate::client::event_output::{self, OutputFormat, format_duration};
use crate::client::question_pages::{ListedQuestion, NO_ROUTE, QuestionPage};
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::RelayLink;
use crate::client::subscription::TailSubscription;
use crate::client::{interrupt, print_notice};
use crate::commands::table::TextTable;
use crate::ops::clock::now_ms;
use crate::ops::config::Config;
use crate::wire::timestamp;

const HEAD: [&str; 5] = ["SESSION", "ID", "AGENT", "AGE", "ANSWERABLE"];
/// The indentation of the lines below a question's row.
const INDENT: usize = 2;

pub(super) fn run(command: &QuestionsCommand, config: &Config, out: &mut dyn Write) -> Result<u8, Box<dyn Error>> {
    interrupt::install_signal_handlers()?;
    let link = RelayLink::new(RelayAccess::find_with_localhost_alias(&command.client.relay.url, config));
    let selection = command.selection();
    let subscription = TailSubscription::new(&link, &selection)?;
    let format = OutputFormat::for_stdout(command.client.output.json, true);

    let mut table = TextTable::new(HEAD);
    let mut before = None;
    let mut causes = BTreeSet::new();
    loop {
        let page = QuestionPage::fetch(&subscription, before.as_deref())?.ok_or(NO_ROUTE)?;
        if format == OutputFormat::Json {
            page.questions.iter().try_for_each(|question| event_output::print_json_line(out, &question.json))?;
        } else {
            write_rows(out, &mut table, &page.questions)?;
        }
        out.flush()?;

        causes.extend(page.incompleteness);
        before = page.next;
        if before.is_none() {
            break;
        }
    }

    for cause in causes {
        print_notice(&format!("the list may be incomplete, because {cause}"));
    }
    Ok(0)
}

/// Prints each question's row, with its prompt and its possible answers below it.
fn write_rows(
    out: &mut dyn Write,
    table: &mut TextTable<{ HEAD.len() }>,
    questions: &[ListedQuestion],
) -> io::Result<()> {
    let text = table.format_page(questions.iter().map(question_table_cells));
    let lines: Vec<&str> = text.lines().collect();
    let (headings, rows) = lines.split_at(lines.len() - questions.len());
    headings.iter().try_for_each(|line| writeln!(out, "{line}"))?;
    for (row, question) in rows.iter().zip(questions) {
        let attrs = EventAttributes::read(&question.request);
        let summary = if question.is_truncated {
            "(too large to list; read it with `aep-relay tail --session SESSION --no-follow`)".to_owned()
        } else {
            event_output::summarize_payload(&attrs)
        };
        writeln!(out, "{row}")?;
        if !summary.is_empty() {
            writeln!(out, "{:INDENT$}{summary}", "")?;
        }
        event_output::print_question_details(out, &attrs, INDENT)?;
    }
    Ok(())
}

fn question_table_cells(question: &ListedQuestion) -> [String; HEAD.len()] {
    let attrs = EventAttributes::read(&question.request);
    let asked_ms = timestamp::parse_zoned_unix_ms(&attrs.time).and_then(|time| u64::try_from(time).ok());
    let age = asked_ms.map(|time| Duration::from_millis(now_ms().saturating_sub(time)));
    let age = age.map_or_else(|| "-".to_owned(), |age| format_duration(age.as_secs_f64() * 1000.0));
    let answerable = match question.reason.as_deref() {
        None => "yes".to_owned(),
        Some(reason) => format!("no: {}", explain_unanswerable_reason(reason)),
    };
    [attrs.session.into_owned(), attrs.id.into_owned(), attrs.agent.into_owned(), age, answerable]
}

fn explain_unanswerable_reason(reason: &str) -> &str {
    match reason {
        "terminal" => "it waits in the agent's terminal",
        "unauthorized" => "answers need a token that may send commands",
        "no-route" => "the agent is not connected",
        "ambiguous" => "several agents claim the session",
        "unsupported" => "the agent does not accept answers",
        other => other,
    }
}
