//! Messages that threads outside the engine send to its cores.

use std::time::Duration;

use crate::engine::service::CoreId;
use crate::engine::tests::demo_service::{DemoMail, DemoService, Settings};
use crate::engine::tests::harness::{Client, Server, bind_engine, start_bound_engine, tcp_address, wait_until};
use crate::engine::{Outcome, Poster, spawn};
use crate::limits::Limits;
use crate::ops::metrics::Metrics;
use crate::subprocess;

const MESSAGES: usize = 100_000;

fn start_with_external_mail_sender(cores: usize) -> (Server, Settings, Poster<DemoMail>) {
    let settings = Settings::default();
    let metrics = Metrics::new(cores);
    let bound = bind_engine(cores, Limits::default(), &metrics);
    let poster = bound.poster();
    (start_bound_engine(bound, &metrics, |_| DemoService::new(settings.clone())), settings, poster)
}

#[test]
fn mail_from_another_thread_arrives_in_order() {
    for cores in [1, 2, 4] {
        let (_server, settings, poster) = start_with_external_mail_sender(cores);
        let sender = spawn("sender", move || {
            // Alternate between two clones, to check that order is preserved per thread and not only per handle.
            let posters = [poster.clone(), poster];
            for number in 0..MESSAGES {
                posters[number % 2].send_fanout(CoreId((number % cores) as u16), DemoMail::Numbered(number));
            }
        });
        sender.unwrap().join().unwrap();

        wait_until("all messages have arrived", || settings.numbered.lock().unwrap().len() == MESSAGES);
        let arrived = settings.numbered.lock().unwrap();
        for core in 0..cores {
            let numbers = arrived.iter().filter(|(at, _)| usize::from(at.0) == core).map(|(_, number)| *number);
            assert!(numbers.eq((core..MESSAGES).step_by(cores)), "core {core} of {cores}");
        }
    }
}

#[test]
fn posted_mail_wakes_an_idle_core() {
    let (server, settings, poster) = start_with_external_mail_sender(2);
    let before = server.iteration_count();
    for number in 0..200 {
        poster.send_fanout(CoreId((number / 2 % 2) as u16), DemoMail::Numbered(number));
        // With no connections or timers, only the message can wake the core.
        wait_until("the message has arrived", || settings.numbered.lock().unwrap().len() == number + 1);
    }
    // Each message takes one iteration, and possibly another before the core sleeps.
    assert!(server.iteration_count() - before <= 2 * 200 + 4, "{} iterations", server.iteration_count() - before);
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
            poster.send_fanout(CoreId(1), DemoMail::Numbered(number));
        }
    })
    .unwrap()
    .join()
    .unwrap();
    assert!(!client.has_response_within(Duration::from_millis(50)), "no core runs yet");
    let _server = start_bound_engine(bound, &metrics, |_| {
        assert_eq!(metrics.sum(|core| core.accepted.value()), 0);
        DemoService::new(settings.clone())
    });
    assert_eq!(client.read_response(), (200, b"now".to_vec()));
    wait_until("the messages have arrived", || settings.numbered.lock().unwrap().len() == 10);
}

#[test]
fn mail_to_an_exited_or_unknown_core_is_dropped() {
    let (mut server, settings, poster) = start_with_external_mail_sender(1);
    server.request_stop();
    assert_eq!(server.wait_for_exit(), Outcome::Drained);
    for number in 0..MESSAGES {
        poster.send_fanout(CoreId(0), DemoMail::Numbered(number));
        poster.send_fanout(CoreId(7), DemoMail::Numbered(number));
    }
    assert!(settings.numbered.lock().unwrap().is_empty());
}

#[test]
fn panic_on_a_spawned_thread_aborts_the_process() {
    subprocess::expect_failure_in_child_process("it is over", spawn_panicking_thread);
}

fn spawn_panicking_thread() {
    let thread = spawn("panics", || panic!("it is over")).unwrap();
    let _joined = thread.join();
}
