//! A command-line desktop or phone that prints every frame from the relay.

#![allow(clippy::print_stdout, clippy::print_stderr, missing_docs, reason = "a program to be tried out and read")]

#[allow(dead_code, unused_imports, unreachable_pub, reason = "the tests use more of it")]
#[path = "mod.rs"]
mod client;

use std::error::Error;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command, value_parser};
use client::{Desktop, Phone, Runner, Update, random_fraction};
use serde_json::json;

/// The interval between the desktop's snapshots.
const NEWS_INTERVAL: Duration = Duration::from_secs(1);

fn main() -> Result<(), Box<dyn Error>> {
    let option = |name: &'static str, help: &'static str| Arg::new(name).long(name).required(true).help(help);
    let common = || {
        [
            option("url", "The relay").required(false).default_value("ws://127.0.0.1:8787"),
            option("token", "What `aep-relay token issue` printed last"),
            option("device", "This device's id, a UUID"),
        ]
    };
    let desktop = Command::new("desktop").about("Answers calls, and shows what is watched a new state every second");
    let phone = Command::new("phone").about("Asks its desktop once, and watches a session");
    let arguments = Command::new("device-client")
        .about("A desktop or a phone of the device relay")
        .subcommand_required(true)
        .subcommand(desktop.args(common()))
        .subcommand(phone.args(common()).args([
            option("desktop", "The id of the desktop that it asks"),
            option("session", "The session on its screen"),
            Arg::new("frames").long("frames").value_parser(value_parser!(u64)).help("Ends after so many frames"),
        ]))
        .get_matches();
    match arguments.subcommand() {
        Some(("phone", arguments)) => run_phone(arguments),
        Some((_, arguments)) => run_desktop(arguments),
        None => Ok(()),
    }
}

fn string_argument<'a>(arguments: &'a ArgMatches, name: &str) -> &'a str {
    arguments.get_one::<String>(name).map_or("", String::as_str)
}

/// Adds the device to the account over HTTP. Succeeds if the device already exists.
fn add_device_to_account(arguments: &ArgMatches, client_type: &str) -> Result<(), Box<dyn Error>> {
    let device = json!({"id": string_argument(arguments, "device"), "type": client_type, "name": client_type});
    ureq::post(string_argument(arguments, "url").replacen("ws", "http", 1) + "/api/devices")
        .header("Authorization", format!("Bearer {}", string_argument(arguments, "token")))
        .header("Content-Type", "application/json")
        .send(device.to_string())?;
    Ok(())
}

fn run_desktop(arguments: &ArgMatches) -> Result<(), Box<dyn Error>> {
    add_device_to_account(arguments, "desktop")?;
    let desktop = Desktop::new(string_argument(arguments, "device"), random_fraction);
    let mut runner =
        Runner::new(string_argument(arguments, "url"), string_argument(arguments, "token"), "desktop", desktop)?;
    let mut revision = 0;
    let mut next_news = runner.time_since_unix_epoch();
    loop {
        match runner.next_frame(next_news.saturating_sub(runner.time_since_unix_epoch())) {
            Ok(Some(frame)) => {
                println!("{frame}");
                if frame["type"] == "rpc.request" {
                    runner.device.send_final_reply(&frame, &frame["params"]);
                }
            }
            Ok(None) => {
                next_news = runner.time_since_unix_epoch() + NEWS_INTERVAL;
                revision += 1;
                for session in runner.device.watched_sessions(runner.time_since_unix_epoch()) {
                    let update = Update { session: &session, thread: None, settlement_epoch: 0, revision };
                    runner.device.queue_snapshot(
                        runner.time_since_unix_epoch(),
                        update,
                        || json!({"text": format!("state {revision}")}),
                    );
                }
            }
            Err(lost) => eprintln!("{lost}; trying again"),
        }
    }
}

fn run_phone(arguments: &ArgMatches) -> Result<(), Box<dyn Error>> {
    add_device_to_account(arguments, "mobile")?;
    let mut phone =
        Phone::new(string_argument(arguments, "device"), string_argument(arguments, "desktop"), random_fraction);
    phone.call_desktop("echo", &json!({"text": "hello"}));
    phone.watch_session(Some(string_argument(arguments, "session")));
    let mut runner =
        Runner::new(string_argument(arguments, "url"), string_argument(arguments, "token"), "mobile", phone)?;
    let mut left = arguments.get_one("frames").copied().unwrap_or(u64::MAX);
    while left > 0 {
        match runner.next_frame(NEWS_INTERVAL) {
            Ok(Some(frame)) => {
                println!("{frame}");
                left -= 1;
            }
            Ok(None) => {}
            Err(lost) => eprintln!("{lost}; trying again"),
        }
    }
    Ok(())
}
