//! On a WebSocket, `subscribed` follows earlier events, whichever cores own their sessions.

use crate::support::*;

const ROUNDS: u64 = 40;
const SUBSCRIBE: &str = r#"{"type":"subscribe","id":"one","filter":{"session":"quiet"}}"#;

fn relay_on_many_cores() -> Relay {
    Relay::start(|options| _ = options.env("AEP_CORES", 8))
}

/// Returns one event for each of 16 sessions, so that nearly every core owns one.
fn round_events(round: u64) -> Vec<String> {
    (0..16).map(|number| event(&format!("other-{number}"), round).build()).collect()
}

#[test]
fn a_further_subscription_is_confirmed_after_the_earlier_events_of_the_first() {
    let relay = relay_on_many_cores();
    let mut watcher = Ws::hello(&relay, "consumer", "watcher");
    watcher.subscribe("all", "");
    for round in 0..ROUNDS {
        let sent = round_events(round);
        relay.publish(&sent);
        watcher.text(SUBSCRIBE);
        let earlier = std::iter::repeat_with(|| watcher.json()).take_while(|frame| frame["type"] != "subscribed");
        assert_eq!(earlier.count(), sent.len(), "round {round}");
    }
}

#[test]
fn a_subscription_is_confirmed_after_the_clients_own_events() {
    let relay = relay_on_many_cores();
    let mut client = Ws::hello(&relay, "consumer", "watcher");
    client.subscribe("all", "");
    for round in 0..ROUNDS {
        let sent = round_events(round);
        sent.iter().for_each(|event| client.text(event));
        client.text(SUBSCRIBE);
        let earlier = std::iter::repeat_with(|| client.json()).take_while(|frame| frame["type"] != "subscribed");
        assert_eq!(earlier.count(), sent.len(), "round {round}");
    }
}

#[test]
fn a_first_subscription_is_confirmed_after_the_clients_own_events_are_buffered() {
    let relay = relay_on_many_cores();
    for round in 0..ROUNDS {
        let mut client = Ws::hello(&relay, "both", "publisher");
        // Large events keep their owners busy for long enough that an early confirmation would show.
        let padding = format!(r#"{{"text":"{}"}}"#, "x".repeat(20_000));
        (0..8).for_each(|number| client.text(event(&format!("s{round}-{number}"), 0).data(&padding).build()));
        client.text(SUBSCRIBE);
        assert_eq!(client.json()["type"], "subscribed");
        assert_eq!(relay.count("sessions"), 8 * (round + 1));
    }
}
