//! The guarantees of the device relay for devices that sign in with JWTs. `postgres.rs` runs them on PostgreSQL too.
//!
//! A logout stops a phone's pushes even if the phone set its push token with an earlier JWT. If no device has used the
//! JWT, the relay cannot tell which is logging out, so it stops the pushes of all phones that signed in with a JWT.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use serde_json::{Value, json};

use crate::access_revocation::{add_phone, send_alert_and_list_recipients};
use crate::harness::{
    Account, Server, expect_error_and_close, expect_no_pending_frames, new_device_id, read_close_frame, register_frame,
};
use crate::mock_push_server::PushServer;
use crate::push::add_phone_with_push_token;
use crate::support::{Options, scratch_directory};

const SECRET: &str = "0123456789abcdef0123456789abcdef";
pub const SCHEMA_2: &str = include_str!("schema2.sql");

/// A relay that accepts JWTs, and its push server.
pub struct JwtRelay {
    pub server: Server,
    pushes: PushServer,
}

impl JwtRelay {
    /// Starts a relay on PostgreSQL or, if the URL is empty, on an SQLite database that `sql` initializes.
    pub fn start(database_url: &str, sql: &str) -> Self {
        Self::start_with(database_url, sql, |_| {})
    }

    pub fn start_with(database_url: &str, sql: &str, configure: impl FnOnce(&mut Options)) -> Self {
        let directory = scratch_directory("jwt");
        let pushes = PushServer::start(&[]);
        rusqlite::Connection::open(directory.join("accounts.db")).unwrap().execute_batch(sql).unwrap();
        fs::write(directory.join("secret"), SECRET).unwrap();
        Self::write_config(&directory, "");
        let config = directory.join("relay.toml");
        let server = Server::start_in_directory(directory, database_url, |options| {
            options.env("AEP_CONFIG", config.display()).env("AEP_PUSH_URL", &pushes.url);
            configure(options.env("AEP_DEVICE_LOOK_INTERVAL", 0.1));
        });
        Self { server, pushes }
    }

    fn write_config(directory: &std::path::Path, more: &str) {
        let secret = directory.join("secret");
        let issuer = "[[auth.jwt]]\nissuer = 'issuer'\naudience = 'relay'\ndevices = true";
        fs::write(directory.join("relay.toml"), format!("{issuer}\nsecret-file = {secret:?}\n{more}\n")).unwrap();
    }

    fn reload(&self, more: &str) {
        Self::write_config(self.server.directory(), more);
        self.server.reload();
    }

    /// Returns the holder of a new JWT that was issued `age` seconds ago and expires in `lifetime` seconds.
    fn account_with_custom_jwt(&self, subject: &str, id: &str, age: u64, lifetime: u64) -> Account<'_> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let claims = json!({"iss": "issuer", "aud": "relay", "sub": subject, "jti": id, "iat": now - age, "exp": now + lifetime});
        self.account_with_claims(claims)
    }

    fn account_with_claims(&self, claims: Value) -> Account<'_> {
        let message = [json!({"alg": "HS256"}), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), message.as_bytes());
        self.server.account_with_secret(&format!("{message}.{}", URL_SAFE_NO_PAD.encode(tag)))
    }

    pub fn account_with_jwt(&self, subject: &str) -> Account<'_> {
        self.account_with_custom_jwt(subject, &new_device_id(), 0, 600)
    }

    /// Returns a stored token of the account, with a phone whose push token `stored` ensures that each alert is pushed.
    fn account_with_stored_token_and_phone(&self, name: &str) -> Account<'_> {
        let account = self.server.create_account(name);
        add_phone_with_push_token(&account, "ios", "stored");
        account
    }
}

fn request_status(account: &Account<'_>, method: &str, path: &str) -> u16 {
    account.request(method, path, &Value::Null).status
}

pub fn check_expiry_ends_only_the_connection(relay: &JwtRelay) {
    let mut desktop = relay.account_with_stored_token_and_phone("sleeper").connect_new_desktop();
    let id = relay.account_with_jwt("sleeper").add_device("mobile");
    let brief = relay.account_with_custom_jwt("sleeper", "brief", 0, 4);
    let push = json!({"deviceId": id, "platform": "ios", "token": "asleep"});
    assert_eq!(brief.request("PUT", "/api/devices/push-token", &push).status, 204);
    let mut phone = brief.register("mobile", &register_frame(&id));
    assert_eq!(read_close_frame(&mut phone), (1008, "token-expired".to_owned()));

    // A sign-in purges expired credentials. The close after a revocation shows that credentials were checked since.
    let refreshed = relay.account_with_jwt("sleeper");
    let probe = relay.server.issue_credential("sleeper", &["token", "issue", "sleeper"]);
    assert_eq!(request_status(&refreshed, "GET", "/api/devices"), 200);
    let mut probing = probe.connect_new_phone("");
    relay.server.run_command(&["token", "revoke", &probe.id]);
    assert_eq!(read_close_frame(&mut probing).0, 4004);
    assert_eq!(send_alert_and_list_recipients(&mut desktop, &relay.pushes), ["asleep", "stored"]);
    let listed = relay.server.run_command(&["token", "list", "sleeper"]);
    assert_eq!(listed.lines().filter(|line| line.contains('-')).count(), 4, "the expired JWT is listed: {listed}");
    assert_eq!(refreshed.register("mobile", &phone.register_frame_with_resume_token()).response["type"], "resumed");
}

pub fn check_logout_with_refreshed_jwt_stops_pushes(relay: &JwtRelay) {
    let mut desktop = relay.account_with_stored_token_and_phone("leaver").connect_new_desktop();
    let [first, second, laptop] = [(); 3].map(|()| relay.account_with_jwt("leaver"));
    add_phone_with_push_token(&first, "ios", "first");
    let id = add_phone_with_push_token(&second, "ios", "second");
    laptop.connect_new_desktop().close();
    assert_eq!(request_status(&laptop, "POST", "/api/logout"), 204);
    assert_eq!(
        send_alert_and_list_recipients(&mut desktop, &relay.pushes),
        ["first", "second", "stored"],
        "another device logged out"
    );

    let known = relay.account_with_jwt("leaver");
    assert_eq!(add_phone(&known, &id), 200);
    assert_eq!(request_status(&known, "POST", "/api/logout"), 204);
    assert_eq!(send_alert_and_list_recipients(&mut desktop, &relay.pushes), ["first", "stored"]);

    assert_eq!(request_status(&relay.account_with_jwt("leaver"), "POST", "/api/logout"), 204);
    assert_eq!(
        send_alert_and_list_recipients(&mut desktop, &relay.pushes),
        ["stored"],
        "any phone may have held an unused JWT"
    );
    let back = relay.account_with_jwt("leaver");
    let _phone = back.register("mobile", &register_frame(&id));
    back.list_devices();
    assert_eq!(send_alert_and_list_recipients(&mut desktop, &relay.pushes), ["second", "stored"]);
}

pub fn check_older_jwts_cannot_undo_deletion_or_revocation(relay: &JwtRelay) {
    let older = |id| relay.account_with_custom_jwt("victim", id, 60, 600);
    let owner = relay.account_with_jwt("victim");
    let lost = relay.account_with_jwt("victim");
    let id = lost.add_device("mobile");
    assert_eq!(request_status(&owner, "DELETE", &format!("/api/devices/{id}")), 204);
    assert_eq!([&lost, &older("a"), &relay.account_with_jwt("victim")].map(|jwt| add_phone(jwt, &id)), [401, 409, 200]);
    expect_error_and_close(older("b").connect_and_send("mobile", &register_frame(&id)), "desktopDeviceForgotten", 1008);

    relay.server.run_command(&["account", "revoke-all", "victim"]);
    assert_eq!(
        [&owner, &older("c"), &relay.account_with_jwt("victim")].map(|jwt| request_status(jwt, "GET", "/api/devices")),
        [401, 401, 200]
    );

    relay.server.create_account("gone");
    relay.server.run_command(&["account", "delete", "gone"]);
    assert_eq!(request_status(&relay.account_with_custom_jwt("gone", "d", 60, 600), "GET", "/api/devices"), 401);
    assert!(!relay.server.run_command(&["account", "list"]).contains("gone"));
}

pub fn check_device_delete_refuses_refreshed_jwts(relay: &JwtRelay) {
    let [laptop, used, seen, unseen] =
        ["laptop", "used", "seen", "unseen"].map(|id| relay.account_with_custom_jwt("robbed", id, 60, 600));
    let mut desktop = laptop.connect_new_desktop();
    let mut phone = used.connect_new_phone(&desktop.id);
    seen.list_devices();

    relay.server.run_command(&["device", "delete", "robbed", &phone.id]);
    phone.expect_event("device-unlinked");
    phone.expect_close(4003);
    assert_eq!([&used, &seen, &unseen].map(|jwt| request_status(jwt, "GET", "/api/devices")), [401; 3]);

    desktop.expect_event("device-unlinked");
    let mut replacement = relay.account_with_jwt("robbed").connect_new_phone(&desktop.id);
    expect_no_pending_frames(&mut replacement, &mut desktop);
    assert_eq!(laptop.list_devices().len(), 2);
    relay.account_with_custom_jwt("stranger", "unseen", 60, 600).add_device("mobile");
}

pub fn check_device_delete_completes_a_delete_request(relay: &JwtRelay) {
    let [caller, replacement, used, seen, unseen] = ["caller", "replacement", "used", "seen", "unseen"]
        .map(|id| relay.account_with_custom_jwt("tidy", id, 60, 600));
    let lost = used.add_device("mobile");
    seen.list_devices();

    assert_eq!(request_status(&caller, "DELETE", &format!("/api/devices/{lost}")), 204);
    let added = replacement.add_device("mobile");

    let printed = relay.server.run_command(&["device", "delete", "tidy", &lost]);
    assert!(printed.contains(&format!("stays valid; its devices: {added}")), "{printed}");
    assert_eq!([&seen, &unseen, &replacement].map(|jwt| request_status(jwt, "GET", "/api/devices")), [401, 401, 200]);
}

pub fn check_revocation_stops_pushes(relay: &JwtRelay) {
    let mut desktop = relay.account_with_stored_token_and_phone("revoked").connect_new_desktop();
    for id in ["one", "two"] {
        add_phone_with_push_token(&relay.account_with_custom_jwt("revoked", id, 0, 600), "ios", id);
    }
    for (settings, expected) in [
        ("revoked-jtis = ['one']", &["stored", "two"][..]),
        ("revoked-subs = ['revoked']", &["stored"]),
        ("", &["one", "stored", "two"]),
    ] {
        relay.reload(settings);
        assert_eq!(send_alert_and_list_recipients(&mut desktop, &relay.pushes), expected, "{settings}");
    }
    relay.server.run_command(&["account", "revoke-all", "revoked"]);
    let renewed = relay.account_with_jwt("revoked");
    add_phone_with_push_token(&renewed, "ios", "renewed");
    assert_eq!(send_alert_and_list_recipients(&mut renewed.connect_new_desktop(), &relay.pushes), ["renewed"]);
}

/// Checks a relay that was started on [`SCHEMA_2`].
pub fn check_migrated_data_is_intact(relay: &JwtRelay) {
    let secret =
        |label| relay.server.account_with_secret(SCHEMA_2.lines().find_map(|line| line.strip_prefix(label)).unwrap());
    let [token, valid, logged_out] = ["-- token: ", "-- valid JWT: ", "-- logged-out JWT: "].map(secret);
    let names: Vec<Value> = valid.list_devices().into_iter().map(|mut device| device["name"].take()).collect();
    assert_eq!(names, ["stored", "valid", "logged-out", "expired"]);
    assert_eq!(request_status(&logged_out, "GET", "/api/devices"), 401);
    assert_eq!(add_phone(&token, "00000000-0000-4000-8000-000000000004"), 409, "the deleted phone stays deleted");
    assert_eq!(send_alert_and_list_recipients(&mut token.connect_new_desktop(), &relay.pushes), ["stored", "valid"]);
}

#[test]
fn an_expired_jwt_loses_its_connection_but_keeps_its_pushes_and_its_resume_token() {
    check_expiry_ends_only_the_connection(&JwtRelay::start("", ""));
}

#[test]
fn a_phone_that_logs_out_with_a_refreshed_jwt_gets_no_more_pushes() {
    check_logout_with_refreshed_jwt_stops_pushes(&JwtRelay::start("", ""));
}

#[test]
fn a_jwt_issued_before_a_deletion_or_revocation_is_refused_even_if_never_used() {
    check_older_jwts_cannot_undo_deletion_or_revocation(&JwtRelay::start("", ""));
}

#[test]
fn phones_of_revoked_jwt_subjects_and_jwt_ids_get_no_pushes() {
    check_revocation_stops_pushes(&JwtRelay::start("", ""));
}

#[test]
fn a_second_issuer_neither_shares_nor_takes_over_existing_accounts() {
    let relay = JwtRelay::start("", SCHEMA_2);
    let secret = relay.server.directory().join("secret");
    relay.reload(&format!(
        "[[auth.jwt]]\nissuer = 'other'\naudience = 'relay'\ndevices = true\nsecret-file = {secret:?}\naccount-prefix = 'other:'"
    ));
    let other =
        relay.account_with_claims(json!({"iss": "other", "aud": "relay", "sub": "ann", "exp": 4_000_000_000_u64}));
    add_phone_with_push_token(&other, "ios", "other");
    assert_eq!([&relay.account_with_jwt("ann"), &other].map(|ann| ann.list_devices().len()), [4, 1]);
    assert_eq!(send_alert_and_list_recipients(&mut other.connect_new_desktop(), &relay.pushes), ["other"]);
    assert_eq!(
        send_alert_and_list_recipients(&mut relay.account_with_jwt("ann").connect_new_desktop(), &relay.pushes),
        ["stored", "valid"]
    );
}

#[test]
fn a_schema_2_database_is_migrated_without_data_loss() {
    check_migrated_data_is_intact(&JwtRelay::start("", SCHEMA_2));
}

#[test]
fn after_device_delete_a_refreshed_jwt_is_refused_and_other_devices_stay_connected() {
    check_device_delete_refuses_refreshed_jwts(&JwtRelay::start("", ""));
}

#[test]
fn a_delete_request_admits_a_replacement_phone_and_device_delete_can_follow_it() {
    check_device_delete_completes_a_delete_request(&JwtRelay::start("", ""));
}

#[test]
fn a_device_of_a_schema_2_database_is_listed_with_its_token_and_can_be_deleted() {
    let relay = JwtRelay::start("", SCHEMA_2);
    let id = "00000000-0000-4000-8000-000000000002";
    assert!(relay.server.run_command(&["token", "list", "ann"]).contains(&format!("{id} (valid)")));

    let printed = relay.server.run_command(&["device", "delete", "ann", id]);
    assert!(printed.contains("revoked token 4b1d868c-e121-319e-b7a6-5bd0445810f3"), "{printed}");
}
