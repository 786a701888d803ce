//! On a WebSocket, `subscribed` follows earlier events, whichever cores own their sessions.
//! `src/relay/simulation/subscribe_confirmation.rs` tests each condition separately, with a stalled core.

use crate::support::*;

#[test]
fn a_subscription_to_one_session_is_confirmed_after_earlier_events_of_all_sessions() {
    let relay = Relay::start(|options| _ = options.env("AEP_CORES", 8));
    let mut client = Ws::connect_with_role(&relay, "consumer", "watcher");
    client.subscribe("all", "");
    for round in 0..40 {
        let sent: Vec<String> = (0..16).map(|number| event(&format!("other-{number}"), round).build()).collect();
        sent.iter().for_each(|event| client.send_text(event));
        client.send_text(r#"{"type":"subscribe","id":"one","filter":{"session":"quiet"}}"#);
        let earlier = std::iter::repeat_with(|| client.read_json()).take_while(|frame| frame["type"] != "subscribed");
        assert_eq!(earlier.count(), sent.len(), "round {round}");
    }
}
