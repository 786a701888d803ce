//! `aep-relay dlq` with `--session`, over a long link and through proxies that do not pipeline.

use std::io::Write;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::Value;

use crate::harness::{Server, Stream, StreamMessage, at_least_once_subscription, nack_event, new_task_event};
use crate::support::program::expect_success;
use crate::support::proxy::{DistantLink, Proxy, read_http_head, read_http_request};
use crate::support::{Certificate, Options};

/// Gives the session `a` this many dead letters, and returns their events.
fn create_dead_letters(server: &Server, count: usize) -> Vec<Value> {
    let mut stream = Stream::open_for_new_session(server, "a");
    server.subscribe("a", &mut stream, at_least_once_subscription());

    let tasks: Vec<Value> = (0..count).map(|_| new_task_event()).collect();
    server.post_from_publisher_session(&tasks);
    stream.expect_events(&tasks);
    reject_all(server, &tasks);
    tasks
}

fn reject_all(server: &Server, tasks: &[Value]) {
    server.post_expecting_accepted("a", &tasks.iter().map(|task| nack_event(task, false)).collect::<Vec<_>>());
}

/// Returns the next task, skipping the notices of dead letters.
fn next_task(stream: &mut Stream) -> Value {
    loop {
        let StreamMessage::Event { data, .. } = stream.expect_message() else { continue };
        let event: Value = serde_json::from_str(&data).unwrap();
        if event["type"] == "task.submitted" {
            return event;
        }
    }
}

fn run_dlq(url: &str, verb: &str) -> String {
    let mut command = Options::default().token("sesame").build_command();
    if url.starts_with("https:") {
        command.env("AEP_TLS_CA", Certificate::ca_path());
    }
    expect_success(command.args(["dlq", verb, "--session=a", "--url", url]))
}

#[test]
#[ignore = "needs other programs"]
fn dead_letters_share_round_trips_and_are_redriven_in_order() {
    let server = Server::start(|options| _ = options.token("sesame").tls(Certificate::shared_for_all_tests()));
    let tasks = create_dead_letters(&server, 120);
    let listed = server.get("/aep/api/dlq?limit=1000").json();
    let mut stream = Stream::open_at_log_end(&server, "a");
    let link = DistantLink::to(server.address(), 50);
    let url = format!("https://{}", link.address);

    assert_eq!(run_dlq(&url, "redrive"), "120 of 120 dead letters redriven\n");
    for record in listed["records"].as_array().unwrap() {
        assert_eq!(next_task(&mut stream)["id"], record["original_event_id"]);
    }

    reject_all(&server, &tasks);
    assert_eq!(run_dlq(&url, "drop"), "120 of 120 dead letters dropped\n");
    assert!(link.round_trips() < 60, "{} round trips", link.round_trips());
}

#[test]
fn each_dead_letter_is_redriven_once_if_a_proxy_discards_pipelined_requests() {
    let server = Server::start(|options| _ = options.token("sesame"));
    create_dead_letters(&server, 7);

    // The proxy closes each connection after two requests.
    let address = server.address();
    let proxy = Proxy::with_handler(move |client| {
        let (mut to_server, mut to_client) = client.connect_pipes_to_server(address)?;
        for header in ["\r\n", "\r\nConnection: close\r\n"] {
            to_server.writer.write_all(read_http_head(&mut to_server.reader)?.as_bytes())?;
            let response = read_http_request(&mut to_client.reader)?;
            to_client.writer.write_all(response.replacen("\r\n", header, 1).as_bytes())?;
        }
        Ok(())
    });

    assert_eq!(run_dlq(&format!("http://{}", proxy.address), "redrive"), "7 of 7 dead letters redriven\n");
    assert_eq!(server.fetch_stats_counter("pending"), 7);
}

#[test]
fn dead_letters_are_redriven_singly_if_responses_have_no_length() {
    let server = Server::start(|options| _ = options.token("sesame"));
    create_dead_letters(&server, 3);

    let address = server.address();
    let proxy = Proxy::with_handler(move |client| {
        let (to_server, mut to_client) = client.connect_pipes_to_server(address)?;
        std::thread::spawn(move || to_server.forward());
        loop {
            let response = read_http_request(&mut to_client.reader)?;
            let status = response.lines().next().unwrap();
            let (_, body) = response.split_once("\r\n\r\n").unwrap();
            let chunked =
                format!("{status}\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
            to_client.writer.write_all(chunked.as_bytes())?;
        }
    });

    assert_eq!(run_dlq(&format!("http://{}", proxy.address), "redrive"), "3 of 3 dead letters redriven\n");
    assert_eq!(server.fetch_stats_counter("pending"), 3);
}

#[test]
fn dead_letters_are_redriven_singly_if_a_proxy_refuses_a_burst() {
    let server = Server::start(|options| _ = options.token("sesame"));
    create_dead_letters(&server, 7);

    // The proxy refuses the last four requests of the burst, and the next three attempts.
    let address = server.address();
    let redrives = AtomicUsize::new(0);
    let proxy = Proxy::with_handler(move |client| {
        let (mut to_server, mut to_client) = client.connect_pipes_to_server(address)?;
        loop {
            let request = read_http_head(&mut to_server.reader)?;
            if request.starts_with("POST") && (3..10).contains(&redrives.fetch_add(1, Ordering::SeqCst)) {
                to_client.writer.write_all(b"HTTP/1.1 429 Slow down\r\nContent-Length: 0\r\n\r\n")?;
                continue;
            }

            to_server.writer.write_all(request.as_bytes())?;
            if request.contains("chunked") {
                to_server.writer.write_all(read_http_head(&mut to_server.reader)?.as_bytes())?;
            }
            to_client.writer.write_all(read_http_request(&mut to_client.reader)?.as_bytes())?;
        }
    });

    assert_eq!(run_dlq(&format!("http://{}", proxy.address), "redrive"), "7 of 7 dead letters redriven\n");
    assert_eq!(server.fetch_stats_counter("pending"), 7);
}

#[test]
fn the_summary_reports_redrives_whose_responses_were_lost() {
    let server = Server::start(|options| _ = options.token("sesame"));
    create_dead_letters(&server, 7);

    // The proxy passes on the first confirmation, discards the other six, and disconnects.
    let address = server.address();
    let proxy = Proxy::with_handler(move |client| {
        let (to_server, mut to_client) = client.connect_pipes_to_server(address)?;
        std::thread::spawn(move || to_server.forward());

        let mut confirmed = 0;
        while confirmed < 7 {
            let response = read_http_request(&mut to_client.reader)?;
            confirmed += usize::from(response.starts_with("HTTP/1.1 202"));
            if confirmed <= 1 {
                to_client.writer.write_all(response.as_bytes())?;
            }
        }
        Ok(())
    });

    let url = format!("--url=http://{}", proxy.address);
    let mut command = Options::default().token("sesame").build_command();
    let output = command.args(["dlq", "redrive", "--session=a", &url]).output().unwrap();

    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("1 of 7 dead letters redriven, and up to 6 more"), "{output:?}");
    assert_eq!(server.fetch_stats_counter("pending"), 7);
}

/// Starts a proxy that holds the responses of each connection for 12 seconds, from the first that contains `text`.
fn start_stalling_proxy(server: &Server, text: &'static str) -> Proxy {
    let address = server.address();
    Proxy::with_handler(move |client| {
        let (to_server, mut to_client) = client.connect_pipes_to_server(address)?;
        std::thread::spawn(move || to_server.forward());

        loop {
            let response = read_http_request(&mut to_client.reader)?;
            let stalls = response.contains(text);
            if stalls {
                std::thread::sleep(Duration::from_secs(12));
            }

            to_client.writer.write_all(response.as_bytes())?;
            if stalls {
                return to_client.forward();
            }
        }
    })
}

#[test]
#[ignore = "slow"]
fn bulk_commands_wait_more_than_ten_seconds_for_a_response() {
    std::thread::scope(|scope| {
        for (verb, status, done) in [("redrive", "HTTP/1.1 202", "redriven"), ("drop", "HTTP/1.1 204", "dropped")] {
            scope.spawn(move || {
                let server = Server::start(|options| _ = options.token("sesame"));
                create_dead_letters(&server, 3);
                let proxy = start_stalling_proxy(&server, status);

                let printed = run_dlq(&format!("http://{}", proxy.address), verb);
                assert_eq!(printed, format!("3 of 3 dead letters {done}\n"));
            });
        }
    });
}

#[test]
#[ignore = "slow"]
fn single_requests_wait_more_than_ten_seconds_for_a_response() {
    let server = Server::start(|options| _ = options.token("sesame"));
    create_dead_letters(&server, 2);
    let listed = server.get("/aep/api/dlq").json();
    let id = |index: usize| listed["records"][index]["id"].as_str().unwrap();

    let proxy = start_stalling_proxy(&server, "HTTP/1.1 2");
    let url = &format!("--url=http://{}", proxy.address);
    std::thread::scope(|scope| {
        for arguments in [["redrive", id(0)], ["drop", id(1)], ["redrive", "--session=other"]] {
            scope.spawn(move || {
                expect_success(Options::default().token("sesame").build_command().arg("dlq").args(arguments).arg(url))
            });
        }
    });

    assert_eq!(server.fetch_stats_counter("pending"), 1);
}
