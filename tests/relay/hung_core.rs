//! Suspends one core's thread, as a debugger would, and checks that the admin listener reports it.

use crate::support::held_thread::HeldThread;
use crate::support::*;

#[test]
#[ignore = "needs Python"]
fn the_admin_listener_reports_a_hung_core() {
    let relay = Relay::start(|options| {
        options.env("AEP_ADMIN", 0).env("AEP_ADMIN_HOSTS", "relay.internal").env("AEP_CORES", 2);
    });
    let admin = relay.admin_address();
    let status = |target| {
        let mut http = Http::connect_to(admin);
        http.send(request_bytes("GET", target, &[], b""));
        http.read_response().status
    };
    assert_eq!((status("/livez"), status("/readyz")), (200, 200));
    let held = HeldThread::hold(&relay, "core-1");
    // This request gives the suspended core a query that it cannot answer.
    assert_eq!(status("/connections"), 200, "the others are told of");
    wait_until("it says so", || status("/livez") == 503);
    assert_eq!(status("/readyz"), 503);
    let metrics = || {
        let mut http = Http::connect_to(admin);
        http.send(request_bytes("GET", "/metrics", &[], b""));
        http.read_response().text()
    };
    wait_until("an alert can tell", || metrics().contains("aep_relay_hanging_cores 1"));
    wait_until("the log says so, too", || relay.stderr().contains("an event-loop thread is stuck"));
    drop(held);
    wait_until("it goes on", || status("/readyz") == 200);
}
