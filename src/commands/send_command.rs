//! `aep-relay send`: sends a command to the agent that claims a session, and waits for its acknowledgement.
//!
//! The type may also be `x.VENDOR.control.NAME`. A `scope` in `--data` takes precedence over the one that `--run`
//! implies. Text and form values are labelled `"capture":"full"`, which hides them only from consumers: the agent
//! always receives the whole command.

use std::error::Error;
use std::io::Write;
use std::time::Instant;

use crate::cli::SendCommand;
use crate::client::error::{LinkError, RelayRejection};
use crate::client::event_attributes::EventAttributes;
use crate::client::event_builder;
use crate::client::event_output::{OutputFormat, format_duration};
use crate::client::relay_link::RelayLink;
use crate::wire::json::{Kind, ObjectWriter, Value};

/// Sends the command and prints the acknowledgement that names it as its cause. A rejection is status 1.
pub(super) fn run(
    link: &RelayLink,
    args: &SendCommand,
    format: OutputFormat,
    out: &mut dyn Write,
) -> Result<u8, Box<dyn Error>> {
    let SendCommand { session, kind, wait, .. } = args;
    let (id, mut command) = event_builder::begin_event(kind, "aep-relay");
    command.string("session", session);
    let data = build_payload(args)?;
    if payload_may_contain_free_text(event_builder::parse_object_argument("--data", data.as_deref().unwrap_or("{}"))?) {
        // Nothing redacts what the user typed. Marking it `full` lets capture ceilings hide it from subscribers.
        command.string("capture", "full");
    }
    let command = event_builder::finish_event(command, &args.attributes(), None, data.as_deref())?;

    let mut filter = ObjectWriter::default();
    filter.string("session", session);
    filter.raw("type", br#"["control.accepted","control.rejected"]"#);
    let mut socket = link.open_websocket()?;
    socket.subscribe(&[("filter", &String::from_utf8(filter.finish())?)])?;
    socket.send(&command)?;

    let end = Instant::now() + *wait;
    let lost = |error: LinkError| match &error {
        LinkError::Refused(refusal) if !refusal.is_temporary() => error.to_string(),
        _ => format!("{error}; the agent may still act on {kind}, so check with `tail`"),
    };
    while let Some(message) = socket.receive_until(end).map_err(lost)? {
        let attrs = EventAttributes::read(&message);
        // The command is the only request in flight, so any error frame refers to it.
        if attrs.kind == "error" {
            return Err(LinkError::Refused(RelayRejection::parse(0, &message)).into());
        }
        if attrs.cause == id {
            format.print_event(out, &message, &attrs)?;
            out.flush()?;
            return Ok(u8::from(attrs.kind != "control.accepted"));
        }
    }

    let waited = format_duration(wait.as_secs_f64() * 1000.0);
    Err(format!("{kind} was not acknowledged within {waited}; the agent may still act on it, so check with `tail`")
        .into())
}

/// Returns the command's `data`, checked against its schema. Adds the scope that `control.cancel` requires.
fn build_payload(args: &SendCommand) -> Result<Option<String>, String> {
    let data = args.payload();
    let given = event_builder::parse_object_argument("--data", data.as_deref().unwrap_or("{}"))?;

    match args.kind.as_str() {
        "control.cancel" => {
            check_optional_member_type(given, "reason", Kind::String)?;
            let Some(scope) = given.member("scope") else {
                let scope = if args.run.is_some() { "run" } else { "session" };
                // Inserting the member keeps the bytes of the user's other members, such as large numbers.
                let separator = if given.members().next().is_some() { "," } else { "" };
                return Ok(Some(format!(r#"{{"scope":"{scope}"{separator}{}"#, &given.text[1..])));
            };
            if !matches!(scope.string().as_deref(), Some("run" | "session")) {
                return Err(r#""scope" in --data must be "run" or "session""#.to_owned());
            }
        }
        "control.attention.respond" => {
            let missing = r#"the answer is missing; pass --option, --text or --data '{"answer":{...}}'"#;
            let answer = given.member("answer").ok_or(missing)?;
            check_optional_member_type(given, "answer", Kind::Object)?;
            check_optional_member_type(answer, "option", Kind::String)?;
            check_optional_member_type(answer, "text", Kind::String)?;
            check_optional_member_type(answer, "values", Kind::Object)?;

            if args.subject.is_none() && args.cause.is_none() {
                return Err(
                    "the respond command needs the id of the agent's question; pass --subject with the id that \
                     `questions` shows"
                        .to_owned(),
                );
            }
        }
        _ => {}
    }

    Ok(data)
}

/// Returns whether a payload holds anything besides a cancel scope or the id of a chosen option.
fn payload_may_contain_free_text(data: Value<'_>) -> bool {
    data.members().any(|member| match (member.name, member.value.kind) {
        ("scope", Kind::String) => !matches!(member.value.raw_string(), Some("run" | "session")),
        ("answer", Kind::Object) => member.value.members().any(|part| part.name != "option"),
        _ => true,
    })
}

/// Fails if an optional member is present with the wrong JSON type.
fn check_optional_member_type(object: Value<'_>, name: &str, kind: Kind) -> Result<(), String> {
    if object.member(name).is_some_and(|value| value.kind != kind) {
        let expected = if kind == Kind::Object { "an object" } else { "a string" };
        return Err(format!("\"{name}\" in --data must be {expected}"));
    }
    Ok(())
}
