//! The client, operator and `dlq` commands, and `notify`.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

use flate2::Compression;
use flate2::write::GzEncoder;

use super::*;
use crate::support::caddy::{CADDY_OFFLINE, caddy_command};
use crate::support::tool::Program;

/// The commands that fail when their relay is unreachable.
const FAILING: [&str; 25] = [
    "pub --type=run.started --session=s",
    "tail --no-follow",
    "tail --no-follow --raw",
    "tail --no-follow --last=3",
    "send s cancel",
    "roster",
    "questions",
    "dismiss s",
    "erase s",
    "top",
    "connections",
    "slow",
    "sessions",
    "disconnect 0-1-1",
    "disconnect --kind=sse",
    "drain",
    "ready off",
    "reload",
    "log debug",
    "dlq list --url=URL",
    "dlq show dl_1 --url=URL",
    "dlq redrive dl_1 --url=URL",
    "dlq drop dl_1 --url=URL",
    "dlq redrive --session=s --url=URL",
    "dlq drop --session=s --url=URL",
];

/// The commands that wait for an unreachable relay. `notify` has nothing to send.
const RETRYING: [&str; 5] =
    ["pub", "pub --type=agent.presence", "tail --from=all", "tail --from=all --ws", "notify --format=ntfy --to=URL/t"];

/// Runs every command against `impostor`, which answers at `address`.
fn check_every_command(scene: &Scene, address: SocketAddr, impostor: Impostor) {
    let start = |line| scene.start_against(address, line, &event("s", 0).build());

    for line in FAILING {
        impostor.assert_is_named_in(&start(line).expect_exit(1));
    }

    for line in RETRYING {
        let is_outage = impostor.status < 300 || impostor.status == CAPTCHA.status;
        let output = if is_outage { start(line).wait_for_output("trying again") } else { start(line).expect_exit(1) };
        impostor.assert_is_named_in(&output);
    }

    let is_denied = matches!(impostor.status, 401 | 403);
    impostor.assert_is_named_in(&start("check").expect_exit(if is_denied { 3 } else { 2 }));
}

fn check_impostors(impostors: &[Impostor]) {
    let scene = Scene::new();
    for impostor in impostors {
        scene.intercept_all(*impostor);
        check_every_command(&scene, scene.proxy.address, *impostor);
    }
}

#[test]
fn every_command_names_an_empty_200_and_a_firewalls_202_and_403() {
    check_impostors(&[EMPTY_200, CHALLENGE, FIREWALL_403]);
}

#[test]
#[ignore = "slow"]
fn no_command_takes_another_servers_2xx_for_success() {
    check_impostors(&SUCCESSES);
}

#[test]
#[ignore = "slow"]
fn no_command_blames_the_relay_or_the_token_for_another_servers_refusal() {
    check_impostors(&REFUSALS);
}

#[test]
fn waiting_commands_do_not_blame_the_relay_for_a_proxys_502() {
    let scene = Scene::new();
    let impostor = Impostor { status: 502, ..FIREWALL_403 };
    scene.intercept_all(impostor);

    for line in RETRYING {
        impostor.assert_is_named_in(&scene.start(line, &event("s", 0).build()).wait_for_output("trying again"));
    }
}

#[test]
#[ignore = "needs other programs"]
fn caddy_without_a_matching_site_is_an_outage() {
    let scene = Scene::new();
    let address = free_address();
    let site = format!("http://relay.example:{} {{\n reverse_proxy {}\n}}\n", address.port(), scene.relay.address());
    let mut caddy = caddy_command(&scene.relay, &scene.home.0, &format!("{{\n{CADDY_OFFLINE}}}\n{site}"));
    let _caddy = Program::start(caddy.stderr(Stdio::null()));
    wait_until("Caddy listens", || TcpStream::connect(address).is_ok());

    check_every_command(&scene, address, EMPTY_200);

    let output = hooks::run_tool_hook(&scene, address, 0);
    EMPTY_200.assert_is_named_in(&output);
    assert!(output.contains(hooks::KEPT), "{output}");
}

#[test]
fn only_publishing_takes_a_bare_202_for_success() {
    let scene = Scene::new();
    let accepted = Impostor { status: 202, ..EMPTY_200 };
    scene.intercept_all(accepted);

    assert_eq!(scene.start("pub", &event("s", 0).build()).expect_exit(0), "");
    for line in ["drain", "disconnect --kind=sse", "dlq redrive dl_1 --url=URL", "tail --no-follow"] {
        accepted.assert_is_named_in(&scene.start(line, "").expect_exit(1));
    }
}

#[test]
fn a_challenged_redrive_fails_although_the_list_is_readable() {
    let scene = Scene::with_relay(|options| _ = options.env("AEP_SESSIONS", "on"));
    scene.intercept(CHALLENGE, |request| request.starts_with("POST"));
    CHALLENGE.assert_is_named_in(&scene.start("dlq redrive dl_1 --url=URL", "").expect_exit(1));
}

#[test]
fn waiting_commands_continue_when_the_relay_replaces_an_impostor() {
    let scene = Scene::new();
    let event = event("s", 0).build();
    scene.intercept_all(EMPTY_200);

    let runs = ["pub", "tail --from=all", "tail --from=all --ws", RETRYING[4]].map(|line| scene.start(line, &event));
    runs.iter().for_each(|run| _ = run.wait_for_output("trying again"));
    scene.forward_all();

    let [publish, tail, socket_tail, notify] = runs;
    publish.expect_exit(0);
    tail.wait_for_output(&event);
    socket_tail.wait_for_output(&event);
    notify.wait_for_output("watching the relay");
}

#[test]
fn commands_work_if_a_proxy_answers_200_for_the_optional_routes() {
    for impostor in &SUCCESSES[..2] {
        let scene = Scene::new();
        scene.intercept(*impostor, |request| !request.starts_with("POST") && !request.starts_with("GET /stream"));
        let event = event("s", 0).build();

        scene.start("pub", &event).expect_exit(0);
        for line in ["tail --no-follow", "tail --no-follow --last=1"] {
            assert_eq!(scene.start(line, "").expect_exit(0).trim_end(), event);
        }

        let next = scene.start("pub --type=run.started --session=s", "").expect_exit(0);
        assert!(next.contains(r#""seq":1"#), "{next}");

        scene.intercept(*impostor, |request| {
            request.starts_with("GET /history") || request.starts_with("GET /questions")
        });
        let notify = format!("{} --state={}", RETRYING[4], scratch_path("notify.json").display());
        scene.start(&notify, "").wait_for_output("cannot list the open questions");
    }
}

/// Starts a proxy that replaces text in the head of each response, and compresses its body if `compresses`.
fn start_rewriting_proxy(relay: SocketAddr, [from, to]: [&'static str; 2], compresses: bool) -> Proxy {
    Proxy::with_handler(move |mut client| {
        // With HTTP/1.0, the end of the connection ends the body.
        let request = read_http_request(&mut client.reader)?.replacen("HTTP/1.1", "HTTP/1.0", 1);
        let (mut to_server, mut to_client) = client.connect_pipes_to_server(relay)?;
        to_server.writer.write_all(request.as_bytes())?;

        let mut response = String::new();
        to_client.reader.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let head = head.to_lowercase().replace("http/1.", "HTTP/1.").replace("content-length", "x-length");
        write!(to_client.writer, "{}\r\n", head.replace(from, to))?;

        if !compresses {
            return write!(to_client.writer, "\r\n{body}");
        }
        write!(to_client.writer, "Content-Encoding: gzip\r\n\r\n")?;
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(body.as_bytes())?;
        to_client.writer.write_all(&encoder.finish()?)
    })
}

#[test]
fn a_relays_responses_count_after_a_proxy_has_rewritten_them() {
    let scene = Scene::new();
    for (replacement, compresses) in [
        (["text/event-stream; charset=utf-8", "Text/Event-Stream ; Charset=UTF-8"], false),
        (["; charset=utf-8", ""], false),
        (["text/event-stream; charset=utf-8", "text/event-stream, text/event-stream\r\nContent-Encoding: none"], false),
        (["application/json", "text/html"], false),
        (["202 accepted", "200 OK"], false),
        (["202 accepted", "200 OK"], true),
    ] {
        let proxy = start_rewriting_proxy(scene.relay.address(), replacement, compresses);
        let run = |line, status| scene.start_against(proxy.address, line, "{}").expect_exit(status);

        let event = run("pub --type=run.started --session=s", 0);
        assert_eq!(run("tail --no-follow --session=s", 0).lines().next(), event.lines().next(), "{replacement:?}");
        assert_eq!(run("questions", 0), "");
        assert_eq!(run("erase s", 0), "erased s\n");
        assert!(run("pub", 1).contains("line 1: invalid-event (400)"));
    }
}

#[test]
fn a_stream_that_a_proxy_has_made_unreadable_is_not_an_empty_export() {
    let scene = Scene::new();
    for (content_type, cause) in [("text/plain", "text/plain"), ("text/event-stream\r\nContent-Encoding: br", "br;")] {
        let proxy =
            start_rewriting_proxy(scene.relay.address(), ["text/event-stream; charset=utf-8", content_type], false);

        let output = scene.start_against(proxy.address, "tail --no-follow", "").expect_exit(1);
        assert!(output.contains("GET /stream got status 200") && output.contains(cause), "{output}");
    }
}

#[test]
fn check_only_warns_if_a_proxy_blocks_the_requests_of_hooks() {
    let scene = Scene::new();
    assert!(!scene.start("check", "").expect_exit(0).contains("warning"));

    let rules: [(RequestFilter, &str); 4] = [
        (|request| request.contains("application/x-ndjson"), "NDJSON"),
        (|request| request.len() > 8 << 10, "NDJSON"),
        (|request| request.starts_with("GET /events"), "GET /events"),
        (|request| request.starts_with("GET /healthz"), "GET /healthz"),
    ];
    for (applies, kind) in rules {
        for impostor in [FIREWALL_403, EMPTY_200] {
            scene.intercept(impostor, applies);

            let output = scene.start("check", "").expect_exit(0);
            let warnings: Vec<&str> = output.lines().filter(|line| line.contains("warning")).collect();
            assert!(output.starts_with("AEP OK") && warnings.len() == 1 && warnings[0].contains(kind), "{output}");
            impostor.assert_is_named_in(warnings[0]);
        }
    }

    // Each of the nine checks has published its two events, and no other.
    let events = scene.published_events();
    assert!(events.len() == 18 && events.iter().all(|event| event["session"] == "aep-relay-check"), "{events:?}");
}
