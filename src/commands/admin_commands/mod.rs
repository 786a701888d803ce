//! The commands that use a relay's admin listener: `top`, `connections`, `slow`, `sessions`, `disconnect`, `drain`,
//! `ready`, `reload` and `log`. Their HTTP client and output formats come from `client/`.

mod entry_lists;
mod top;

use std::error::Error;
use std::io::Write;

use simd_json::json;
use simd_json::prelude::Writable;

use crate::cli::{ConnectionSelection, OperatorCommand};
use crate::client::connection::has_loopback_host;
use crate::client::error::{LinkError, RelayRejection};
use crate::client::event_output::OutputFormat;
use crate::client::http_client::percent_encode;
use crate::client::interrupt;
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::RelayLink;
use crate::client::relay_response::PROXY_ADVICE;
use crate::client::terminal_escaping::escape_unprintable;
use crate::ops::config::Config;
use crate::server::request_reload;
use crate::wire::json::{Kind, ObjectWriter, Value, value_at};
use entry_lists::{BUSIEST_SESSIONS, CONNECTIONS, SESSIONS, SLOW, print_list};

const NEEDS_ADMIN_LISTENER: &str =
    "this command needs the admin listener: start the relay with --admin 8788, or name its listener with --admin-url";

const WITHOUT_ADMIN_TOKEN: &str = "; if the relay has none, set its AEP_TOKEN or --token-file and use a loopback \
                                   address, or start a relay that has only [auth] with AEP_ADMIN_TOKEN";

/// Runs an operator command and returns its exit status.
pub(super) fn run(command: &OperatorCommand, config: &Config, out: &mut dyn Write) -> Result<u8, Box<dyn Error>> {
    if let OperatorCommand::Reload { socket: Some(socket), .. } = command {
        writeln!(out, "configuration reloaded: {}", escape_unprintable(&request_reload(socket)?))?;
        return Ok(0);
    }

    interrupt::install_signal_handlers()?;
    let link_with = |token| RelayLink::new(RelayAccess::with_token(&command.options().url, token, config));

    let mut done = perform(command, &link_with(config.admin_token.as_ref()), out);
    // The relay's token may be meant for another server, so it is sent only when asked for and never leaves this machine.
    if let Some(token) = &config.token
        && has_loopback_host(&command.options().url)
        && only_reads(command)
        && let Err(error) = &done
        && matches!(error.downcast_ref(), Some(LinkError::Refused(refusal)) if refusal.status == 401 && refusal.is_from_relay())
    {
        done = perform(command, &link_with(Some(token)), out);
    }

    done.map(|()| 0).map_err(|error| reword_admin_error(error, command))
}

const fn only_reads(command: &OperatorCommand) -> bool {
    use OperatorCommand::{Connections, Sessions, Slow, Top};
    matches!(command, Top(_) | Connections { .. } | Slow { .. } | Sessions { .. })
}

fn perform(command: &OperatorCommand, link: &RelayLink, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    let format = OutputFormat::for_stdout(command.options().json, true);

    let mut act = |target: &str, body: &[u8]| -> Result<(), Box<dyn Error>> {
        let response = link.post(target, body, "application/json")?;
        let text = match value_at(&response, 0) {
            Some(parsed) if format != OutputFormat::Json => format_response(parsed),
            _ => response,
        };
        writeln!(out, "{text}")?;
        Ok(out.flush()?)
    };

    match command {
        OperatorCommand::Top(_) => top::run(link, format, out),
        OperatorCommand::Connections { selection, behind, sort, .. } => {
            let sort = if *behind { Some("queue") } else { sort.as_deref() };
            let query = [("q", selection.find.as_deref()), ("kind", selection.kind.as_deref()), ("sort", sort)];
            print_list(link, &CONNECTIONS, &query, selection.limit, format, out)
        }
        OperatorCommand::Slow { selection, .. } => {
            print_list(link, &SLOW, &[("q", selection.find.as_deref())], selection.limit, format, out)
        }
        OperatorCommand::Sessions { selection, busiest: true, .. } => {
            let query = [("q", selection.find.as_deref()), ("sort", Some("events_per_second"))];
            print_list(link, &BUSIEST_SESSIONS, &query, selection.limit, format, out)
        }
        OperatorCommand::Sessions { selection, .. } => {
            print_list(link, &SESSIONS, &[("q", selection.find.as_deref())], selection.limit, format, out)
        }
        OperatorCommand::Disconnect { id: Some(id), .. } => {
            act(&format!("/connections/{}/disconnect", percent_encode(id)), b"{}")
        }
        OperatorCommand::Disconnect { selection, .. } => act("/disconnect", &disconnect_request_body(selection)),
        OperatorCommand::Drain { seconds, .. } => {
            act("/drain", &finish_json_with_optional_seconds(ObjectWriter::default(), "spread_s", *seconds))
        }
        OperatorCommand::Ready { ready, .. } => act("/ready", json!({"ready": ready}).encode().as_bytes()),
        OperatorCommand::Reload { .. } => act("/reload", b"{}"),
        OperatorCommand::Log { filter, seconds, .. } => {
            let mut body = ObjectWriter::default();
            body.string("filter", filter);
            act("/log", &finish_json_with_optional_seconds(body, "for_s", *seconds))
        }
    }
}

fn finish_json_with_optional_seconds(mut body: ObjectWriter, name: &str, seconds: Option<u64>) -> Vec<u8> {
    seconds.into_iter().for_each(|seconds| body.number(name, seconds));
    body.finish()
}

fn disconnect_request_body(selection: &ConnectionSelection) -> Vec<u8> {
    let mut body = ObjectWriter::default();
    body.optional("q", selection.find.as_deref());
    body.optional("kind", selection.kind.as_deref());
    selection.limit.into_iter().for_each(|limit| body.number("max", limit));
    body.finish()
}

/// Formats a JSON response as text, such as `changed: origins, token`.
fn format_response(response: Value<'_>) -> String {
    let word = |value: Value<'_>| value.string().unwrap_or_else(|| value.text.into()).into_owned();
    let text = response.members().map(|member| {
        let value = match member.value.kind {
            Kind::Array => member.value.elements().map(word).collect::<Vec<_>>().join(", "),
            _ => word(member.value),
        };
        format!("{}: {}", member.name.replace('_', " "), if value.is_empty() { "nothing" } else { &value })
    });
    escape_unprintable(&text.collect::<Vec<_>>().join("; ")).into_owned()
}

/// Returns whether the server lacks the requested route, as the relay's port for clients does.
fn is_unknown_route(refusal: &RelayRejection) -> bool {
    refusal.status == 404 && refusal.detail != "no such connection"
}

/// Rewords a refusal by the admin listener, which has its own token and may list settings instead of an error code.
fn reword_admin_error(error: Box<dyn Error>, command: &OperatorCommand) -> Box<dyn Error> {
    let refusal = match error.downcast_ref() {
        Some(LinkError::Refused(refusal)) if !is_unknown_route(refusal) => refusal,
        Some(LinkError::Timeout(_)) | None => return error,
        Some(_) => return format!("{error}; {NEEDS_ADMIN_LISTENER}").into(),
    };
    let text = match (refusal.status, refusal.code.as_str(), value_at(&refusal.detail, 0)) {
        // The admin listener's 401 has a code.
        (401, "", _) if refusal.detail.is_empty() => {
            return format!("the request got status 401; {PROXY_ADVICE}").into();
        }
        (401, code, _) if refusal.is_from_relay() => {
            let alternative = if only_reads(command) { WITHOUT_ADMIN_TOKEN } else { "" };
            format!("{code} (401); set the admin token with AEP_ADMIN_TOKEN or --admin-token-file{alternative}")
        }
        (403, "unauthorized", _) => "unauthorized (403); the admin listener is read-only because it has no token; \
             start the relay with AEP_ADMIN_TOKEN"
            .to_owned(),
        (409, "", Some(parsed)) if parsed.member("errors").or(parsed.member("needs_restart")).is_some() => {
            format_response(parsed)
        }
        _ => return error,
    };
    format!("the relay refused the request: {text}").into()
}
