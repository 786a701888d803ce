//! POSTs whose clients leave, or only half-close, while the disk is stalled.

use std::time::Duration;

use super::*;

fn as_http_1_0(request: &[u8]) -> Vec<u8> {
    String::from_utf8_lossy(request).replacen("HTTP/1.1", "HTTP/1.0", 1).into_bytes()
}

/// Sends requests, closes their connections, and waits until the relay has released them.
fn abandon(relay: &Relay, requests: impl IntoIterator<Item = Vec<u8>>, other_connections: u64) {
    let clients: Vec<Http> = requests.into_iter().map(|request| send(relay, &request)).collect();
    wait_for_connections(relay, other_connections + clients.len() as u64);

    drop(clients);
    wait_for_connections(relay, other_connections);
}

#[test]
#[ignore = "needs Python"]
fn abandoned_posts_release_their_connections_and_are_still_stored() {
    for protocol in Protocol::BOTH {
        let relay = start_relay(|_| {});
        let stall = protocol.stall_disk(&relay);

        let mut resetting = send(&relay, &protocol.request(0, 20 * KIB));
        wait_until("the body is complete", || input_bytes(&relay) >= 20 * KIB);
        resetting.shutdown_write();
        resetting.read_byte();
        socket2::SockRef::from(&**resetting.stream()).set_linger(Some(Duration::ZERO)).unwrap();
        drop(resetting);
        wait_for_connections(&relay, 0);

        let with_trailing_line_break = [protocol.request(1, 0), b"\r\n".to_vec()].concat();
        abandon(&relay, [with_trailing_line_break, as_http_1_0(&protocol.request(2, 0))], 0);
        assert!(input_bytes(&relay) >= 20 * KIB, "the large body no longer counts");

        drop(stall);
        wait_until("the events are stored", || protocol.stored_events(&relay) == 3);
        wait_until("no input is left", || input_bytes(&relay) == 0);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_half_closed_client_reads_an_ordinary_response_after_a_stall() {
    for protocol in Protocol::BOTH {
        let relay = start_relay(|_| {});
        let stall = protocol.stall_disk(&relay);

        let clients = [protocol.request(1, 0), as_http_1_0(&protocol.request(2, 0))].map(|request| {
            let mut client = send(&relay, &request);
            client.shutdown_write();
            assert_eq!(client.read_exact(9), b"HTTP/1.1 ");
            client
        });

        drop(stall);
        for mut client in clients {
            let rest = String::from_utf8(client.read_to_end()).unwrap();
            assert!(rest.starts_with("202 Accepted\r\n") && rest.contains(r#"{"accepted":1"#), "{rest}");
        }
    }
}

#[test]
#[ignore = "needs Python"]
fn too_many_abandoned_posts_refuse_only_posts_of_their_protocol() {
    for protocol in Protocol::BOTH {
        let relay = start_relay(|options| _ = options.env("AEP_MAX_CONNECTIONS", 64));
        let stall = protocol.stall_disk(&relay);

        // The limit includes the reserve of 32 connections.
        for first in [0, 48] {
            abandon(&relay, (first..first + 48).map(|number| protocol.request(number, 0)), 0);
        }

        let refusal = protocol.post(&relay, 96, 0);
        assert!(refusal.status == 503 && refusal.header("retry-after").is_some(), "{refusal:?}");
        wait_until("the log names the cause", || relay.stderr().contains("POSTs whose clients have left"));
        assert_eq!(relay.get("/questions").status, 200);
        assert_eq!(protocol.other().post(&relay, 0, 0).status, 202);

        drop(stall);
        wait_until("POSTs are accepted again", || protocol.post(&relay, 96, 0).status == 202);
        wait_until("every event is stored", || protocol.stored_events(&relay) == 97);
    }
}

#[test]
#[ignore = "needs Python"]
fn all_commands_of_an_abandoned_post_are_delivered() {
    let relay = start_relay(|options| _ = options.token("secret").env("AEP_POST_COMMANDS", "on"));
    let mut agent =
        Ws::connect_with_capabilities(&relay, "both", "coder", r#"{"control":{"accepts":["control.cancel"]}}"#);
    agent.send_text(event("s", 1).build());
    agent.sync_with_ping();
    let stall = Protocol::Activity.stall_disk(&relay);

    let commands = [(); 3].map(|()| command_event("control.cancel", "s").build());
    let fields = [("content-type", "application/x-ndjson"), ("authorization", "Bearer secret")];
    abandon(&relay, [request_bytes("POST", "/events", &fields, commands.join("\n").as_bytes())], 1);

    drop(stall);
    agent.expect_messages(&commands);
}
