//! `--device-failover`: only the relay that holds the lease routes devices.

use serde_json::Value;

use crate::harness::{
    Server, expect_no_pending_frames, phone_register_frame, register_frame, scratch_path, upgrade_request,
};
use crate::support::postgres::{Postgres, app_role_url};
use crate::support::{Http, Options, wait_until};

/// Starts a relay whose lease outlasts the test.
#[track_caller]
fn start_failover_relay(url: &str, configure: impl FnOnce(&mut Options)) -> Server {
    Server::start_in_directory(scratch_path("failover"), url, |options| {
        configure(options.env("AEP_DEVICE_FAILOVER", "on").env("AEP_LEASE_TIME", 120));
    })
}

#[track_caller]
fn await_active(server: &Server) {
    wait_until("the relay becomes active", || server.get("/healthz/active").status == 200);
}

#[track_caller]
fn expect_standby_refuses_devices(server: &Server, secret: &str) {
    let listed = server.account_with_secret(secret).request("GET", "/api/devices", &Value::Null);
    let upgraded = Http::send_on_new_connection(server, upgrade_request(secret, &[("X-Client-Type", "desktop")])).1;
    for response in [listed, upgraded, server.get("/healthz/active")] {
        assert!(response.status == 503 && response.header("retry-after").is_some(), "{response:?}");
    }
    assert_eq!(server.get("/healthz").status, 200);
}

/// Connects an existing desktop and phone to `server`, and makes a call between them.
#[track_caller]
fn expect_call_is_routed(server: &Server, secret: &str, desktop: &str, phone: &str) {
    let account = server.account_with_secret(secret);
    let mut desktop = account.register("desktop", &register_frame(desktop));
    let mut phone = account.register("mobile", &phone_register_frame(phone, &desktop.id));
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn devices_move_to_the_standby_after_sigterm() {
    let postgres = Postgres::start();
    let url = app_role_url(&[postgres.port], "plain");
    let mut first = start_failover_relay(&url, |_| {});
    await_active(&first);
    let second = start_failover_relay(&url, |_| {});
    let ann = first.create_account("ann");
    let secret = ann.secret.clone();
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    expect_standby_refuses_devices(&second, &secret);
    expect_no_pending_frames(&mut phone, &mut desktop);

    first.signal("TERM");
    desktop.expect_close(1012);
    phone.expect_close(1012);
    assert!(first.wait_for_exit().success());
    await_active(&second);
    expect_call_is_routed(&second, &secret, &desktop.id, &phone.id);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_paused_relay_closes_its_devices_and_routes_again_when_it_regains_the_lease() {
    let postgres = Postgres::start();
    let url = app_role_url(&[postgres.port], "plain");
    // The sessions are in another database, which then holds the lease.
    let with_sessions = |options: &mut Options| {
        options.env("AEP_SESSIONS", "on").env("AEP_SESSION_DATABASE_URL", url.replace("/plain", "/secure"));
    };
    let first = start_failover_relay(&url, |options| with_sessions(options.env("AEP_LEASE_TIME", 4)));
    await_active(&first);
    let mut second = start_failover_relay(&url, with_sessions);
    assert_eq!(
        postgres.run_as_superuser("secure", "SELECT count(*) FROM delivery_store WHERE expires_at > now()"),
        "1"
    );
    let ann = first.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let phone = ann.add_device("mobile");

    first.signal("STOP");
    await_active(&second);
    expect_call_is_routed(&second, &ann.secret, &desktop.id, &phone);
    first.signal("CONT");
    desktop.expect_close(1012);
    expect_standby_refuses_devices(&first, &ann.secret);

    assert!(second.terminate().success());
    await_active(&first);
    expect_call_is_routed(&first, &ann.secret, &desktop.id, &phone);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_second_store_in_the_same_database_cannot_route_devices() {
    let postgres = Postgres::start();
    let url = app_role_url(&[postgres.port], "plain");
    let first = start_failover_relay(&url, |_| {});
    await_active(&first);
    let other = start_failover_relay(&url, |options| _ = options.env("AEP_STORE_NAME", "other"));
    wait_until("the conflict is logged", || other.stderr().contains("already routes the devices"));
    expect_standby_refuses_devices(&other, &first.create_account("ann").secret);
}
