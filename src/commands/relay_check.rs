//! `aep-relay check`: tests a relay end to end and times each step.
//!
//! The output follows monitoring plugins: a line with the verdict and the timings, one line per step, and the verdict
//! as exit status.
//!
//! Every check uses the same session, so that repeated checks do not evict other sessions. Events are matched by id, so
//! checks can run concurrently.

use std::io::{self, Write};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use simd_json::json;
use simd_json::prelude::Writable;

use crate::client::connection::DEFAULT_TIMEOUT;
use crate::client::error::LinkError;
use crate::client::event_attributes::EventAttributes;
use crate::client::event_builder;
use crate::client::feed::Feed;
use crate::client::feed::message::ServerMessage;
use crate::client::health;
use crate::client::http_client::percent_encode;
use crate::client::print_notice;
use crate::client::relay_link::RelayLink;
use crate::client::terminal_escaping::escape_unprintable;
use crate::ops::cells::CHECK_SESSION as SESSION;
use crate::wire::json::ObjectWriter;

const FILTER: &str = r#"{"session":"aep-relay-check"}"#;
/// Short, because a monitoring system limits the time of the whole check.
const HOOK_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Makes the test batch about as large as a hook's first one.
const PADDING_BYTES: usize = 15 << 10;

type SendRequest<'a> = &'a dyn Fn() -> Result<String, LinkError>;

/// The grants of a scoped token that the steps need, as in a configuration file.
const NEEDED_GRANTS: &str =
    r#"publish = [{ session = "aep-relay-check" }] and read = [{ filter = { session = "aep-relay-check" } }]"#;
const VERDICTS: [&str; 4] = ["OK", "WARNING", "CRITICAL", "UNKNOWN"];

/// Runs the check. `thresholds` holds the step durations above which the verdict is WARNING and CRITICAL.
pub(super) fn run(
    link: &RelayLink,
    thresholds: [Option<Duration>; 2],
    json: bool,
    out: &mut dyn Write,
) -> Result<u8, Box<dyn std::error::Error>> {
    let mut check = CheckRun { steps: Vec::new() };
    let status = match check.run_steps(link) {
        Ok(()) => check.exit_status_for_durations(thresholds),
        // Access was denied, so the relay's health is unknown.
        Err(LinkError::Refused(refusal)) if matches!(refusal.status, 401 | 403) => 3,
        Err(_) => 2,
    };
    if json {
        check.print_json(out)?
    } else {
        check.print(status, thresholds, out)?
    }
    out.flush()?;

    let has_responded = check.steps.first().is_some_and(|step| step.error.is_none());
    if has_responded && link.has_token() && matches!(health::is_authorized(&link.without_token()), Ok(Some(true))) {
        print_notice(
            "warning: the relay does not require the token, so anyone who can reach it can publish and read all \
             events; check its AEP_TOKEN or AEP_TOKEN_FILE",
        );
    }

    // After a failed step, more requests would only repeat its error, and could take as long.
    if check.steps.iter().all(|step| step.error.is_none()) {
        warn_about_blocked_requests(link, &build_test_event(0).1);
    }

    Ok(status)
}

struct CheckStep {
    name: &'static str,
    took: Duration,
    error: Option<String>,
}

struct CheckRun {
    steps: Vec<CheckStep>,
}

impl CheckRun {
    /// Runs the steps, stopping at the first failure.
    fn run_steps(&mut self, link: &RelayLink) -> Result<(), LinkError> {
        self.run_timed_step("discovery", || link.get("/.well-known/aep"))?;

        // Using the time as seq places this check's events after those of earlier checks.
        let seq = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
        // The reference relay sends a stream's response headers only with its first event, so give it one to replay.
        self.run_timed_step("publish", || publish_test_event(link, seq))?;

        let mut stream = self.run_timed_step("stream", || open_feed(link, seq.saturating_sub(1)))?;
        let mut socket = self.run_timed_step("websocket", || {
            let mut socket = link.open_websocket()?;
            socket.subscribe(&[("filter", FILTER)])?;
            Ok(Feed::from_socket(socket))
        })?;

        let second = self.run_timed_step("seen_by_stream", || {
            let second = publish_test_event(link, seq + 1)?;
            match wait_for_event(&mut stream, &second) {
                // A relay opens the stream for any `read` grant, and omits the events that the grant does not match.
                Err(error) if link.has_token() => {
                    Err(LinkError::Failed(format!("{error}; a scoped token needs the grants {NEEDED_GRANTS}")))
                }
                arrival => arrival.map(|()| second),
            }
        })?;
        self.run_timed_step("seen_by_websocket", || wait_for_event(&mut socket, &second))?;

        self.run_timed_step("resume", || wait_for_event(&mut open_feed(link, seq)?, &second))?;
        self.run_timed_step("bad_event_refused", || match link.publish(br#"{"aep":"0.1"}"#, "application/json") {
            Err(LinkError::Refused(refusal)) if refusal.status == 400 => Ok(()),
            Ok(_) => Err(failed_check_error(
                "the relay accepted an invalid test event (without an id) instead of refusing it",
            )),
            Err(error) => Err(error),
        })
    }

    fn run_timed_step<T>(
        &mut self,
        name: &'static str,
        work: impl FnOnce() -> Result<T, LinkError>,
    ) -> Result<T, LinkError> {
        let begun = Instant::now();
        let done = work();
        let error = done.as_ref().err().map(|error| escape_unprintable(&describe_step_error(error)).into_owned());
        self.steps.push(CheckStep { name, took: begun.elapsed(), error });
        done
    }

    /// Returns the exit status that the steps' durations call for.
    fn exit_status_for_durations(&self, [warn, critical]: [Option<Duration>; 2]) -> u8 {
        let exceeds = |threshold: Option<Duration>| {
            threshold.is_some_and(|threshold| self.steps.iter().any(|step| step.took > threshold))
        };
        if exceeds(critical) { 2 } else { u8::from(exceeds(warn)) }
    }

    fn print(&self, status: u8, thresholds: [Option<Duration>; 2], out: &mut dyn Write) -> io::Result<()> {
        let [warn, critical] = thresholds
            .map(|threshold| threshold.map(|threshold| threshold.as_millis().to_string()).unwrap_or_default());
        let whole: Duration = self.steps.iter().map(|step| step.took).sum();
        let failed =
            self.steps.iter().find_map(|step| Some(format!("step {} failed: {}", step.name, step.error.as_ref()?)));
        let slowest = if status == 0 { None } else { self.steps.iter().max_by_key(|step| step.took) };
        let slow = slowest.map(|step| format!("step {} was too slow: {:.1} ms", step.name, to_millis(step.took)));
        let summary =
            failed.or(slow).unwrap_or_else(|| format!("{} steps in {:.0} ms", self.steps.len(), to_millis(whole)));
        let times = self.steps.iter().filter(|step| step.error.is_none());
        let times: Vec<String> =
            times.map(|step| format!("{}={:.1}ms;{warn};{critical}", step.name, to_millis(step.took))).collect();
        // In plugin output, the first `|` ends the message.
        let times = if times.is_empty() { String::new() } else { format!(" | {}", times.join(" ")) };
        writeln!(out, "AEP {}: {}{times}", VERDICTS[usize::from(status)], summary.replace('|', "/"))?;
        for CheckStep { name, took, error } in &self.steps {
            let sign = if error.is_some() { "✕" } else { "✓" };
            let error = error.as_deref().map(|error| format!("  {error}")).unwrap_or_default();
            writeln!(out, "{sign} {name:<18} {:>7.1} ms{error}", to_millis(*took))?;
        }
        Ok(())
    }

    fn print_json(&self, out: &mut dyn Write) -> io::Result<()> {
        for CheckStep { name, took, error } in &self.steps {
            let mut line = ObjectWriter::default();
            line.string("step", name);
            line.raw("ms", format!("{:.1}", to_millis(*took)).as_bytes());
            line.optional("fault", error.as_deref());
            out.write_all(&[line.finish(), b"\n".to_vec()].concat())?;
        }
        Ok(())
    }
}

/// Describes a step's error. If the token lacks a grant, the description names all that the check needs.
fn describe_step_error(error: &LinkError) -> String {
    match error {
        LinkError::Refused(refusal) if refusal.status == 403 && refusal.code == "unauthorized" => {
            format!("{error}; check needs the grants {NEEDED_GRANTS}")
        }
        _ => error.to_string(),
    }
}

fn to_millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

/// Makes the kinds of request that hooks make and the steps do not, to find a proxy that blocks them. Prints a warning
/// for each one that the relay does not answer itself. `event` is a valid event, as JSON, and is not published.
fn warn_about_blocked_requests(link: &RelayLink, event: &[u8]) {
    // A relay discards the whole batch because of its last line, as it does when a hook tests its token.
    let batch = [event, &[b' '; PADDING_BYTES], b"\n{"].concat();

    let requests: [(&str, SendRequest<'_>); 3] = [
        ("publish batches of NDJSON", &|| {
            link.publish_with_timeout(&batch, "application/x-ndjson", HOOK_REQUEST_TIMEOUT)
        }),
        ("read GET /events before they publish a task", &|| link.get_with_timeout("/events", HOOK_REQUEST_TIMEOUT)),
        ("poll GET /healthz after an outage", &|| link.get_with_timeout("/healthz", HOOK_REQUEST_TIMEOUT)),
    ];

    for (purpose, request) in requests {
        let Err(error) = request() else { continue };

        // The relay's own refusal shows that the request has arrived. The hooks may have a different token.
        if matches!(&error, LinkError::Refused(refusal) if refusal.is_from_relay()) {
            continue;
        }

        print_notice(&format!("warning: hooks {purpose}, and such a request failed: {error}"));
        if matches!(error, LinkError::Timeout(_)) {
            return;
        }
    }
}

fn failed_check_error(why: &str) -> LinkError {
    LinkError::Failed(why.to_owned())
}

/// Opens an event stream that resumes after `seq`, and waits for its first bytes.
fn open_feed(link: &RelayLink, seq: u64) -> Result<Feed, LinkError> {
    let from = percent_encode(&json!([{"session": SESSION, "epoch": 0, "seq": seq}]).encode());
    let mut feed = Feed::Stream(
        link.open_stream(&format!("/stream?filter={}&from={from}", percent_encode(FILTER)), DEFAULT_TIMEOUT)?,
    );
    feed.wait_for_input()?;
    Ok(feed)
}

/// Publishes a test event and returns its id.
fn publish_test_event(link: &RelayLink, seq: u64) -> Result<String, LinkError> {
    let (id, event) = build_test_event(seq);
    link.publish(&event, "application/json").map(|_| id)
}

/// Returns a new test event's id and JSON.
fn build_test_event(seq: u64) -> (String, Vec<u8>) {
    let (id, mut event) = event_builder::begin_event("x.aep-relay.check.canary", "aep-relay");
    event.string("session", SESSION);
    event.number("seq", seq);
    event.string("severity", "debug");
    (id, event.finish())
}

fn wait_for_event(feed: &mut Feed, id: &str) -> Result<(), LinkError> {
    let end = Instant::now() + DEFAULT_TIMEOUT;
    while Instant::now() < end {
        while let Some((_, parsed)) = feed.try_next_message() {
            if matches!(parsed, ServerMessage::Event(text) if EventAttributes::read(&text).id == id) {
                return Ok(());
            }
        }
        if !feed.wait_for_input()? {
            return Err(failed_check_error("the relay ended the stream"));
        }
    }
    Err(failed_check_error("the test event did not arrive; check whether a proxy buffers the stream"))
}
