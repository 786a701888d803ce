//! Messages that threads outside the engine send to its cores.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use aep_relay::engine::service::{Admits, CoreId, Group};
use aep_relay::engine::{Outcome, Poster, spawn};
use aep_relay::limits::Limits;
use aep_relay::ops::metrics::Metrics;

use crate::demo_service::{DemoMail, DemoService, NUMBERED_BYTES, NumberedMail, Settings};
use crate::harness::{Client, Server, bind_engine, start_bound_engine, tcp_address, wait_until};
use crate::subprocess;

const LETTERS: usize = 100_000;

fn start_with_external_mail_sender(cores: usize, limits: Limits) -> (Server, Settings, Poster<DemoMail>) {
    let settings = Settings::default();
    let metrics = Metrics::new(cores);
    let bound = bind_engine(cores, limits, &metrics);
    let poster = bound.poster();
    (start_bound_engine(bound, &metrics, |_| DemoService::new(settings.clone())), settings, poster)
}

fn numbered_mail(ingest: bool, number: usize) -> DemoMail {
    DemoMail::Numbered(NumberedMail { ingest, number })
}

#[test]
fn mail_from_another_thread_arrives_in_order_and_respects_backpressure() {
    for cores in [1, 2, 4] {
        let (server, settings, poster) = start_with_external_mail_sender(cores, Limits::default());
        let room = Limits::default().stage_bytes();
        settings.keeps_ingest.store(true, Ordering::Relaxed);
        let waits = Arc::new(AtomicBool::new(false));
        let sent = Arc::new(AtomicUsize::new(0));
        let sender = {
            let waits = Arc::clone(&waits);
            let sent = Arc::clone(&sent);
            spawn("sender", move || {
                // Alternate between two clones, to check that order is preserved per thread and not only per handle.
                let posters = [poster.clone(), poster];
                for number in 0..LETTERS {
                    let poster = &posters[number % 2];
                    let to = CoreId((number % cores) as u16);
                    poster.send_fanout(to, numbered_mail(false, number));
                    while poster.ingest_admission(to, Group(0)) == Admits::Nothing {
                        waits.store(true, Ordering::Relaxed);
                        thread::yield_now();
                    }
                    poster.send_ingest(to, numbered_mail(true, number));
                    sent.fetch_add(1, Ordering::Relaxed);
                }
            })
            .unwrap()
        };
        wait_until("there is no room", || waits.load(Ordering::Relaxed));
        let held = sent.load(Ordering::Relaxed);
        assert!(
            held < LETTERS && held * NUMBERED_BYTES <= cores * (room + NUMBERED_BYTES),
            "{held} letters, {room} bytes"
        );
        let count = || settings.numbered.lock().unwrap().len();
        wait_until("the fan-out has come, whatever waits in the other lane", || count() >= held);
        assert!(settings.numbered.lock().unwrap().iter().all(|(_, letter)| !letter.ingest));
        server.release_held_ingest_mail();
        sender.join().unwrap();
        wait_until("all have come", || count() == 2 * LETTERS);
        let arrived = settings.numbered.lock().unwrap();
        for core in 0..cores {
            for ingest in [false, true] {
                let of_lane =
                    arrived.iter().filter(|(at, letter)| usize::from(at.0) == core && letter.ingest == ingest);
                let numbers: Vec<usize> = of_lane.map(|(_, letter)| letter.number).collect();
                assert!(numbers.into_iter().eq((core..LETTERS).step_by(cores)), "core {core} of {cores}, {ingest}");
            }
        }
    }
}

#[test]
fn posted_mail_wakes_an_idle_core() {
    let (server, settings, poster) = start_with_external_mail_sender(2, Limits::default());
    let before = server.iteration_count();
    for number in 0..200 {
        let ingest = number % 2 == 0;
        let to = CoreId((number / 2 % 2) as u16);
        if ingest {
            poster.send_ingest(to, numbered_mail(ingest, number));
        } else {
            poster.send_fanout(to, numbered_mail(ingest, number));
        }
        // With no connections or timers, only the message can wake the core.
        wait_until("the letter has come", || settings.numbered.lock().unwrap().len() == number + 1);
    }
    // Each message takes one iteration, and possibly another before the core sleeps.
    assert!(server.iteration_count() - before <= 2 * 200 + 4, "{} turns", server.iteration_count() - before);
}

#[test]
fn mail_and_clients_that_arrive_before_the_start_are_served_after_it() {
    let settings = Settings::default();
    let metrics = Metrics::new(2);
    let bound = bind_engine(2, Limits::default(), &metrics);
    let poster = bound.poster();
    let mut client = Client::connect(tcp_address(bound.address()));
    client.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\n");
    spawn("sender", move || {
        for number in 0..10 {
            poster.send_ingest(CoreId(1), numbered_mail(true, number));
        }
    })
    .unwrap()
    .join()
    .unwrap();
    assert!(!client.has_response_within(Duration::from_millis(50)), "nobody serves it yet");
    let _server = start_bound_engine(bound, &metrics, |_| {
        assert_eq!(metrics.sum(|core| core.accepted.value()), 0);
        DemoService::new(settings.clone())
    });
    assert_eq!(client.read_response(), (200, b"now".to_vec()));
    wait_until("the letters have come", || settings.numbered.lock().unwrap().len() == 10);
}

#[test]
fn mail_to_an_exited_core_is_dropped() {
    let (mut server, _, poster) = start_with_external_mail_sender(1, Limits::default());
    server.request_stop();
    assert_eq!(server.wait_for_exit(), Outcome::Drained);
    for number in 0..LETTERS {
        poster.send_ingest(CoreId(0), numbered_mail(true, number));
        poster.send_fanout(CoreId(0), numbered_mail(false, number));
        poster.send_ingest(CoreId(7), numbered_mail(true, number));
    }
    assert_eq!(poster.ingest_admission(CoreId(0), Group(0)), Admits::Everything, "what was dropped takes no room");
    assert_eq!(poster.ingest_admission(CoreId(7), Group(0)), Admits::Nothing, "there is no such core");
}

#[test]
fn backpressure_from_a_core_ends_when_it_exits() {
    let (mut server, settings, poster) =
        start_with_external_mail_sender(1, Limits { drain_time: Duration::from_millis(100), ..Limits::default() });
    settings.keeps_ingest.store(true, Ordering::Relaxed);
    let mut number = 0;
    while poster.ingest_admission(CoreId(0), Group(0)) != Admits::Nothing {
        poster.send_ingest(CoreId(0), numbered_mail(true, number));
        number += 1;
    }
    server.request_stop();
    assert_eq!(server.wait_for_exit(), Outcome::TimedOut, "what is not taken is never done with");
    assert_ne!(poster.ingest_admission(CoreId(0), Group(0)), Admits::Nothing);
}

#[test]
fn panic_on_a_spawned_thread_aborts_the_process() {
    subprocess::expect_failure_in_child_process("it is over", spawn_panicking_thread);
}

fn spawn_panicking_thread() {
    let thread = spawn("panics", || panic!("it is over")).unwrap();
    let _joined = thread.join();
}
