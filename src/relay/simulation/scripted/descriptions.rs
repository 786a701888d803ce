//! What the admin API shows of a consumer's subscriptions.

use super::*;
use crate::relay::fanout::describe;

impl Scenario {
    fn describe(&self, client: SimConn) -> Value {
        serde_json::from_slice(&describe::subscriptions_json(self.relay().fanout.consumers(), client.conn)).unwrap()
    }
}

#[test]
fn a_subscription_is_registering_then_replaying_then_live() {
    let mut scenario = Scenario::new(2);
    scenario.publish((1..=9).map(|seq| info("s", seq)));
    let client = scenario.connect_websocket();
    scenario.stall(client);

    scenario.held_core = Some(1);
    scenario.subscribe(client, "x", &json!({"from": "all"}));
    assert_eq!(scenario.describe(client)[0]["state"], "registering");

    scenario.held_core = None;
    scenario.run();
    assert_eq!(scenario.describe(client)[0]["state"], "replaying");

    scenario.read(client);
    assert_eq!(scenario.describe(client)[0]["state"], "live");
}

#[test]
fn a_search_finds_a_named_session_by_any_part_of_its_name() {
    let mut scenario = Scenario::new(1);
    let client = scenario.open_pair(&json!({}), &json!({"filter": {"session": ["amber", "beryl"]}}));
    let consumers = scenario.relay().fanout.consumers();

    let found =
        ["amber", "ery", "coral"].map(|text| describe::find_followed_session(consumers, client.conn, text, &mut 0));

    assert_eq!(found, [Some("amber"), Some("beryl"), None]);
}
