//! Which cores must run before a WebSocket's subscription is confirmed.

use super::simulated_relays;
use crate::engine::service::CoreId;
use crate::limits::Limits;
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::socket::SimRequest;

const HELLO: &str = r#"{"type":"hello","versions":["0.1"],"role":"both","identity":{"agent":"a"}}"#;
const CONFIRMATION: &str = r#"{"type":"subscribed","id":"local"}"#;

/// What a client does before it subscribes to a session of its own core.
enum PriorAction {
    Nothing,
    PublishesToTheOtherCore,
    SubscribesToEverything,
}

/// Returns whether the subscription is confirmed while the other core is stalled. It must be confirmed afterwards.
fn is_confirmed_without_the_other_core(prelude: PriorAction) -> bool {
    let mut random = Random(1);
    let mut machine = simulated_relays(2, &Limits::default(), &mut random);
    let owners = machine.cores[0].protocol.shared.owners;
    let session_of = |core| (0..).map(|n| format!("s{n}")).find(|name| owners.owner_of(&**name) == core).unwrap();
    let local = session_of(CoreId(0));
    let remote = session_of(CoreId(1));

    let client = machine.connect(0, SimRequest::websocket_upgrade("/socket"));
    machine.socket(client).unwrap().inbox.push_back(HELLO.into());
    machine.run_until_idle(&mut random);

    match prelude {
        PriorAction::Nothing => {}
        PriorAction::PublishesToTheOtherCore => {
            let event = format!(
                r#"{{"aep":"0.1","id":"e","type":"progress.step","time":"2026-01-01T00:00:00Z","source":"x","agent":"a","session":"{remote}","seq":0}}"#
            );
            machine.socket(client).unwrap().inbox.push_back(event.into());
        }
        PriorAction::SubscribesToEverything => {
            machine.socket(client).unwrap().inbox.push_back(r#"{"type":"subscribe","id":"all","filter":{}}"#.into());
            machine.run_until_idle(&mut random);
        }
    }

    let subscribe = format!(r#"{{"type":"subscribe","id":"local","filter":{{"session":"{local}"}}}}"#);
    machine.socket(client).unwrap().inbox.push_back(subscribe.into());
    let is_confirmed = |received: &[u8]| String::from_utf8_lossy(received).contains(CONFIRMATION);
    (0..100).for_each(|_| machine.run_iteration(0, &mut random));
    let was_confirmed = is_confirmed(&machine.socket(client).unwrap().received);

    machine.run_until_idle(&mut random);
    assert!(is_confirmed(&machine.socket(client).unwrap().received));
    was_confirmed
}

#[test]
fn a_first_subscription_waits_only_for_the_cores_that_it_watches() {
    assert!(is_confirmed_without_the_other_core(PriorAction::Nothing));
}

#[test]
fn a_subscription_waits_for_the_owners_of_the_clients_own_events() {
    assert!(!is_confirmed_without_the_other_core(PriorAction::PublishesToTheOtherCore));
}

#[test]
fn a_second_subscription_waits_for_the_owners_that_the_first_one_watches() {
    assert!(!is_confirmed_without_the_other_core(PriorAction::SubscribesToEverything));
}
