//! The commands that use a relay's admin listener: `top`, `connections`, `slow`, `sessions`, `disconnect`, `drain`,
//! `ready`, `reload` and `log`. They share their HTTP client, output formats and exit statuses with `client/`.

mod entries;
mod top;

use std::error::Error;
use std::io::Write;

use super::client::fault::LinkFault;
use super::client::interrupt;
use super::client::link::{RelayLink, encoded};
use super::client::show::Printing;
use super::terminal::printable;
use crate::ops::config::{Config, EntrySelection, OperatorAction, OperatorCommand};
use crate::wire::json::{Kind, ObjectWriter, Value, value_at};

/// Runs an operator command and returns its exit status.
pub(super) fn run(command: &OperatorCommand, config: &Config, out: &mut dyn Write) -> Result<u8, Box<dyn Error>> {
    interrupt::install()?;
    let link = RelayLink::new(&command.url, config.admin_token.as_ref(), config.tls.ca.as_deref());
    let printing = Printing::to_stdout(command.json, true);
    let mut act = |target: &str, body: &[u8]| -> Result<(), Box<dyn Error>> {
        let answer = link.post(target, body, "application/json")?;
        let told = value_at(&answer, 0).filter(|_| printing != Printing::Json).map(words);
        writeln!(out, "{}", told.unwrap_or(answer))?;
        Ok(out.flush()?)
    };
    let done = match &command.action {
        OperatorAction::Top => top::run(&link, printing, out),
        OperatorAction::Connections(which) => entries::list(&link, &entries::CONNECTIONS, which, printing, out),
        OperatorAction::Slow(which) => entries::list(&link, &entries::SLOW, which, printing, out),
        OperatorAction::Sessions(which) => entries::list(&link, &entries::SESSIONS, which, printing, out),
        OperatorAction::DisconnectOne(id) => act(&format!("/connections/{}/disconnect", encoded(id)), b"{}"),
        OperatorAction::Disconnect(which) => act("/disconnect", &whom(which)),
        OperatorAction::Drain(seconds) => act("/drain", &with_seconds(ObjectWriter::default(), "spread_s", *seconds)),
        OperatorAction::Ready(ready) => act("/ready", format!("{{\"ready\":{ready}}}").as_bytes()),
        OperatorAction::Reload => act("/reload", b"{}"),
        OperatorAction::Log(filter, seconds) => {
            let mut body = ObjectWriter::default();
            body.string("filter", filter);
            act("/log", &with_seconds(body, "for_s", *seconds))
        }
    };
    done.map(|()| 0).map_err(in_its_words)
}

fn with_seconds(mut body: ObjectWriter, name: &str, seconds: Option<u64>) -> Vec<u8> {
    seconds.into_iter().for_each(|seconds| body.number(name, seconds));
    body.finish()
}

fn whom(selection: &EntrySelection) -> Vec<u8> {
    let mut body = ObjectWriter::default();
    selection.which.iter().for_each(|(name, value)| body.string(name, value));
    selection.limit.into_iter().for_each(|limit| body.number("max", limit));
    body.finish()
}

/// Formats a JSON response as text, such as `changed: origins, token`.
fn words(answer: Value<'_>) -> String {
    let word = |value: Value<'_>| value.string().unwrap_or_else(|| value.text.into()).into_owned();
    let told = answer.members().map(|member| {
        let value = match member.value.kind {
            Kind::Array => member.value.elements().map(word).collect::<Vec<_>>().join(", "),
            _ => word(member.value),
        };
        format!("{}: {}", member.name.replace('_', " "), if value.is_empty() { "nothing" } else { &value })
    });
    printable(&told.collect::<Vec<_>>().join("; ")).into_owned()
}

/// Rewords a refusal by the admin listener, which has its own token and may list settings instead of an error code.
fn in_its_words(error: Box<dyn Error>) -> Box<dyn Error> {
    let Some(LinkFault::Refused(refusal)) = error.downcast_ref() else { return error };
    let told = match (refusal.status, refusal.code.as_str(), value_at(&refusal.detail, 0)) {
        (401, code, _) => format!("{code} (401); set the admin token with AEP_ADMIN_TOKEN or --admin-token-file"),
        (403, "unauthorized", _) => "unauthorized (403); the admin listener is read-only because it has no token; \
             start the relay with AEP_ADMIN_TOKEN"
            .to_owned(),
        (_, "", Some(said)) if said.kind == Kind::Object => words(said),
        _ => return error,
    };
    format!("the relay refused the request: {told}").into()
}
