//! `pub`, `tail`, `notify` and the commands that make one request.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use crate::support::proxy::{Proxy, read_http_head};
use crate::support::temp_home::TOKEN;
use crate::support::two_cells::{MOVING, TwoCells};
use crate::support::*;

const FILTER: &str = "--session=acme/s";

/// A command whose standard output and standard error go to files. It is killed when dropped.
struct LoggedCommand {
    child: Child,
    logs: [PathBuf; 2],
}

impl LoggedCommand {
    fn start(command: &mut Command) -> Self {
        let logs = ["stdout", "stderr"].map(scratch_path);
        let [output, errors] = logs.each_ref().map(|path| File::create(path).unwrap());
        Self { child: command.stdin(Stdio::null()).stdout(output).stderr(errors).spawn().unwrap(), logs }
    }

    fn lines(&self) -> Vec<String> {
        fs::read_to_string(&self.logs[0]).unwrap().lines().map(str::to_owned).collect()
    }

    fn notices(&self) -> String {
        fs::read_to_string(&self.logs[1]).unwrap()
    }

    #[track_caller]
    fn wait_for_notice(&self, text: &str) {
        wait_until(text, || self.notices().contains(text));
    }

    #[track_caller]
    fn expect_exit(&mut self, status: i32) {
        wait_until("the command ends", || self.child.try_wait().unwrap().is_some());
        assert_eq!(self.child.wait().unwrap().code(), Some(status), "{}", self.notices());
    }
}

impl Drop for LoggedCommand {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn client_command(url: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(Relay::binary_path());
    command.env_clear().env("HOME", scratch_directory("home")).env("AEP_URL", url).env("AEP_TOKEN", TOKEN);
    command.args(arguments);
    command
}

/// Starts a destination for `notify`. No test causes a notification.
fn start_webhook() -> Proxy {
    Proxy::with_handler(|client| client.respond_and_close("HTTP/1.1 204 No Content\r\n\r\n"))
}

fn write_events(events: &[String]) -> String {
    let path = scratch_path("events");
    fs::write(&path, events.join("\n")).unwrap();
    path.display().to_string()
}

#[test]
fn pub_waits_for_a_moving_or_misrouted_key_and_publishes_each_event_once() {
    for (value, refusal) in [(MOVING, "busy (503)"), ("east", "wrong-cell (421)")] {
        let cells = TwoCells::start();
        cells.reload_relays(value);
        let events = numbered_events("acme/s", 0..3);
        let mut publishers = [&["pub", &write_events(&events)][..], &["pub", "--type=run.started", "--session=acme/t"]]
            .map(|arguments| LoggedCommand::start(&mut client_command(&cells.url("/k/acme/"), arguments)));
        publishers.iter().for_each(|publisher| publisher.wait_for_notice(refusal));

        cells.assign_key_to_east();
        publishers.iter_mut().for_each(|publisher| publisher.expect_exit(0));
        let stored = |session| {
            let replay = Sse::replay(&cells.east, &[("from", "all"), ("prefix", session)]);
            replay.iter().map(|message| message.data().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!((stored("acme/s"), stored("acme/t").len()), (events, 1));
    }
}

#[test]
fn followers_continue_in_the_new_cell_after_a_gap_notice() {
    let cells = TwoCells::start();
    let events = numbered_events("acme/s", 0..2);
    cells.west.publish(&events[..1]);
    let start = |arguments: &[&str]| LoggedCommand::start(&mut client_command(&cells.url("/k/acme"), arguments));

    let positions = format!("--positions={}", scratch_path("positions").display());
    let tails = [&[FILTER][..], &["--ws", FILTER], &["--prefix=acme/"], &[&positions], &["--ws", "--prefix=acme/"]]
        .map(|flags| start(&[&["tail", "--from=all"], flags].concat()));
    let webhook = start_webhook();
    let notify = start(&["notify", "--format=slack", &format!("--to=http://{}", webhook.address)]);
    notify.wait_for_notice("watching the relay");
    tails.iter().for_each(|tail| wait_until("the first event", || tail.lines() == events[..1]));

    cells.reload_relays(MOVING);
    tails.iter().chain([&notify]).for_each(|follower| follower.wait_for_notice("the relay is busy"));
    cells.reload_relays("east");
    cells.east.publish(&events);
    cells.reload_proxy("east");

    notify.wait_for_notice("gap: ");
    for (tail, has_key) in tails.iter().zip([true, true, true, false, false]) {
        wait_until("each event is printed once", || tail.lines() == events);
        let notices = tail.notices();
        assert!(notices.contains("gap: "), "{notices}");
        let named = ["only the cell west", "only the cell east"].map(|notice| notices.matches(notice).count());
        assert_eq!(named, [usize::from(!has_key); 2], "{notices}");
    }
}

#[test]
fn tail_names_the_cell_that_sends_its_events_without_a_further_request() {
    let cells = TwoCells::start();
    cells.assign_key_to_east();
    cells.east.publish(&numbered_events("acme/s", 0..1));
    let (west, east) = (cells.west.address(), cells.east.address());
    let proxy = Proxy::with_handler(move |mut client| {
        let head = read_http_head(&mut client.reader)?;
        let (line, headers) = head.split_once("\r\n").unwrap();
        let close = if line.contains(" /socket") { "" } else { "Connection: close\r\n" };
        let cell = if line.contains(" /healthz") || line.contains(" /.well-known/") { west } else { east };
        client.forward_to_server(cell, format!("{line}\r\n{close}{headers}").as_bytes())
    });

    for flags in ["--from=all", "--from=all --ws", "--from=all --raw", "--no-follow --raw", "--no-follow --last=1"] {
        let mut tail = client_command(&format!("http://{}", proxy.address), &["tail", "--count=1"]);
        let notices = String::from_utf8(tail.args(flags.split(' ')).output().unwrap().stderr).unwrap();
        assert!(notices.contains("only the cell east") && !notices.contains("west"), "{flags}: {notices}");
    }
    assert_eq!(cells.west.metric_sum("requests", r#"endpoint="healthz""#), 0);
}

#[test]
fn a_lasting_wrong_cell_ends_each_command_with_the_owner_and_the_remedy() {
    let cells = TwoCells::start();
    cells.reload_relays("east");
    let file = write_events(&numbered_events("acme/s", 0..2));
    let webhook = start_webhook();
    let to = format!("--to=http://{}", webhook.address);

    // The first URL leads to the default cell, and the second to the cell in the proxy's outdated map.
    for url in [cells.url(""), cells.url("/k/acme")] {
        let commands = [
            &["pub", &file][..],
            &["pub", "--type=run.started", FILTER],
            &["tail", FILTER],
            &["tail", "--ws", FILTER],
            &["tail", "--raw", FILTER],
            &["tail", "--prefix=acme/"],
            &["tail", "--no-follow", FILTER],
            &["notify", "--format=slack", &to, FILTER],
            &["send", "acme/s", "control.cancel"],
            &["questions", FILTER],
            &["dismiss", "acme/s"],
            &["erase", "acme/s"],
        ];
        let running = commands.map(|arguments| {
            LoggedCommand::start(client_command(&url, arguments).env("TEST_AEP_CLIENT_RETRY_MS", "1"))
        });

        for (mut command, arguments) in running.into_iter().zip(commands) {
            command.expect_exit(1);
            let notices = command.notices();
            let last = notices.lines().last().unwrap();
            assert!(
                ["wrong-cell", "east", "/k/KEY"].iter().all(|part| last.contains(part)),
                "{arguments:?}: {notices}"
            );
        }
    }
}
