//! What the watch page downloads to find the open questions among thousands of sessions.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use serde_json::json;

use super::{permission_data, question_asked_now, wait_for_element_count};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::proxy::Proxy;
use crate::support::*;

const SESSIONS: usize = 5000;
/// One in this many sessions has an open question.
const WAITING_EVERY: usize = 100;
const BUDGET: usize = 1_000_000;

fn session_name(number: usize) -> String {
    format!("01a2af1a-297c-7d62-b404-{number:012x}")
}

/// Returns a session with three runs, each of which asks a question. The last question may stay open.
fn session_events(number: usize) -> Vec<String> {
    let name = session_name(number);
    let started = json!({"label": format!("job {number}."), "cwd": "/home/user/projects/billing"});
    let mut events = vec![question_asked_now(&name, 0).kind("session.started").data(&started.to_string())];
    for run in 0..3 {
        let id = format!("{name}-{run}");
        let at =
            |step: u64, kind: &str| question_asked_now(&name, 1 + 4 * run + step).kind(kind).string_field("run", &id);
        let text = |start: &str| format!("{start} {number}.{run} {}", "and so on ".repeat(15));
        events.push(at(0, "run.started").data(&json!({"prompt": text("Task")}).to_string()));
        events.push(at(1, "attention.requested").id(&id).data(&permission_data(&text("May I")).to_string()));
        if run < 2 || !number.is_multiple_of(WAITING_EVERY) {
            events.push(at(2, "attention.answered").string_field("subject", &id));
            events.push(at(3, "run.finished").data(&json!({"summary": text("Done")}).to_string()));
        }
    }
    events.iter().map(EventBuilder::build).collect()
}

/// Returns a proxy, and the number of bytes that it has sent to its clients.
fn start_byte_counting_proxy(relay: &Relay) -> (Proxy, Arc<AtomicUsize>) {
    let server = relay.address();
    let total = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&total);
    let proxy = Proxy::with_handler(move |client| {
        let (to_server, to_client) = client.connect_pipes_to_server(server)?;
        thread::spawn(move || to_server.forward());
        to_client.forward_through_handler(|writer, bytes| {
            counter.fetch_add(bytes.len(), Ordering::SeqCst);
            writer.write_all(bytes)
        })
    });
    (proxy, total)
}

/// Fills a relay, opens the page on it, and checks what the page shows and downloads.
fn check_page_load_with_many_sessions(store: &str, relay: &Relay) -> Page {
    let program = Chromium::find_headless_shell();
    for first in (0..SESSIONS).step_by(50) {
        relay.publish(&Vec::from_iter((first..first + 50).flat_map(session_events)));
    }
    let (wire, downloaded) = start_byte_counting_proxy(relay);
    let mut page = Page::open(&program, relay, "about:blank");
    page.resize(1280, 900);
    page.navigate_to(&format!("http://{}/#token=sesame", wire.keep_running_until_exit()));
    page.wait_for_text("#link", "live");
    assert_eq!(page.evaluate_js("document.title"), "(50) aep-relay");
    wait_for_element_count(&mut page, "#questions .question", SESSIONS / WAITING_EVERY);
    for number in (0..SESSIONS).step_by(WAITING_EVERY) {
        page.wait_for_text("#questions", &format!("May I {number}.2 "));
    }
    // The preview of recent events is the last thing that the page loads.
    page.wait_for_text("#loaded", "65 loaded");
    wait_for_element_count(&mut page, "#sessions[aria-busy=false]", 1);
    let bytes = downloaded.load(Ordering::SeqCst);
    assert!(bytes < BUDGET, "{store}: {bytes} bytes");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
    page
}

/// Checks that the page reaches the names of the oldest stored sessions.
fn assert_page_finds_oldest_sessions(page: &mut Page) {
    page.wait_for_text("#questions h3 a", "job 0.");
    page.fill_input("#find", "job 17. task");
    page.wait_for_text("#sessions .name", "job 17.");
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_downloads_under_a_megabyte_to_find_50_questions_of_evicted_sessions() {
    let relay = Relay::start(|options| _ = options.token("sesame").env("AEP_MAX_SESSIONS", 500));
    let mut page = check_page_load_with_many_sessions("memory", &relay);
    page.wait_for_text("#questions h3 a", "job 4900.");
    relay.publish(&[event(&session_name(0), 11)
        .kind("run.cancelled")
        .string_field("run", &format!("{}-2", session_name(0)))
        .build()]);
    page.wait_for_text("#answered", "The run was cancelled.");
    page.wait_for_text("#waiting", "49 waiting");
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_downloads_under_a_megabyte_to_find_50_questions_in_a_stored_history() {
    let directory = scratch_directory("page-opening");
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display());
    });
    assert_page_finds_oldest_sessions(&mut check_page_load_with_many_sessions("history", &relay));
}

#[cfg(feature = "cluster")]
#[test]
#[ignore = "needs Chromium"]
fn the_page_downloads_under_a_megabyte_to_find_50_questions_in_a_cluster() {
    let nats = super::nats::Nats::start();
    let relay = nats.start_relay();
    assert_page_finds_oldest_sessions(&mut check_page_load_with_many_sessions("cluster", &relay));
}
