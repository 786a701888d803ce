//! The guarantees of the device relay for devices that sign in with JWTs. `postgres.rs` runs them on PostgreSQL too.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use serde_json::{Value, json};

use crate::access::{add_phone, recipients};
use crate::gorush::PushServer;
use crate::push::reachable;
use crate::server::{Account, Server, closing, expect_refused, new_id, register};
use crate::support::scratch_directory;

const SECRET: &str = "0123456789abcdef0123456789abcdef";
pub const SCHEMA_2: &str = include_str!("schema2.sql");

/// A relay that accepts JWTs, and its push server.
pub struct JwtRelay {
    server: Server,
    pushes: PushServer,
}

impl JwtRelay {
    /// Starts a relay on PostgreSQL or, if the URL is empty, on an SQLite database that `sql` initializes.
    pub fn start(database_url: &str, sql: &str) -> Self {
        let (directory, pushes) = (scratch_directory("jwt"), PushServer::start(&[]));
        rusqlite::Connection::open(directory.join("accounts.db")).unwrap().execute_batch(sql).unwrap();
        fs::write(directory.join("secret"), SECRET).unwrap();
        Self::configure(&directory, "");
        let config = directory.join("relay.toml");
        let server = Server::on(directory, database_url, |options| {
            options.env("AEP_CONFIG", config.display()).env("AEP_PUSH_URL", &pushes.url);
            options.env("AEP_DEVICE_LOOK_INTERVAL", 0.1);
        });
        Self { server, pushes }
    }

    fn configure(directory: &std::path::Path, more: &str) {
        let secret = directory.join("secret");
        let issuer = "[[auth.jwt]]\nissuer = 'issuer'\naudience = 'relay'\ndevices = true";
        fs::write(directory.join("relay.toml"), format!("{issuer}\nsecret-file = {secret:?}\n{more}\n")).unwrap();
    }

    fn reload(&self, more: &str) {
        Self::configure(self.server.directory(), more);
        self.server.reload();
    }

    /// Returns the holder of a new JWT that was issued `age` seconds ago and expires in `lifetime` seconds.
    fn jwt_with(&self, subject: &str, id: &str, age: u64, lifetime: u64) -> Account<'_> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let claims = json!({"iss": "issuer", "aud": "relay", "sub": subject, "jti": id, "iat": now - age, "exp": now + lifetime});
        self.signed(claims)
    }

    fn signed(&self, claims: Value) -> Account<'_> {
        let message = [json!({"alg": "HS256"}), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), message.as_bytes());
        self.server.bearer(&format!("{message}.{}", URL_SAFE_NO_PAD.encode(tag)))
    }

    fn jwt(&self, subject: &str) -> Account<'_> {
        self.jwt_with(subject, &new_id(), 0, 600)
    }

    /// Returns a stored token of the account, with a phone whose push token `stored` ensures that each alert is pushed.
    fn witness(&self, name: &str) -> Account<'_> {
        let account = self.server.account(name);
        reachable(&account, "ios", "stored");
        account
    }
}

fn status(account: &Account<'_>, method: &str, path: &str) -> u16 {
    account.ask(method, path, &Value::Null).status
}

pub fn expiry_ends_only_the_connection(relay: &JwtRelay) {
    let mut desktop = relay.witness("sleeper").desktop();
    let id = relay.jwt("sleeper").add("mobile");
    let brief = relay.jwt_with("sleeper", "brief", 0, 4);
    let push = json!({"deviceId": id, "platform": "ios", "token": "asleep"});
    assert_eq!(brief.ask("PUT", "/api/devices/push-token", &push).status, 204);
    let mut phone = brief.register("mobile", &register(&id));
    assert_eq!(closing(&mut phone), (1008, "token-expired".to_owned()));

    // A sign-in purges expired credentials. The close after a revocation shows that credentials were checked since.
    let (refreshed, probe) = (relay.jwt("sleeper"), relay.server.issue("sleeper", &["token", "issue", "sleeper"]));
    assert_eq!(status(&refreshed, "GET", "/api/devices"), 200);
    let mut probing = probe.phone("");
    relay.server.command(&["token", "revoke", &probe.id]);
    assert_eq!(closing(&mut probing).0, 4004);
    assert_eq!(recipients(&mut desktop, &relay.pushes), ["asleep", "stored"]);
    let listed = relay.server.command(&["token", "list", "sleeper"]);
    assert_eq!(listed.lines().filter(|line| line.contains('-')).count(), 4, "the expired JWT is listed: {listed}");
    assert_eq!(refreshed.register("mobile", &phone.resume()).answer["type"], "resumed");
}

pub fn logout_with_a_refreshed_jwt_stops_pushes(relay: &JwtRelay) {
    let mut desktop = relay.witness("leaver").desktop();
    let [first, second, laptop] = [(); 3].map(|()| relay.jwt("leaver"));
    reachable(&first, "ios", "first");
    let id = reachable(&second, "ios", "second");
    laptop.desktop().close();
    assert_eq!(status(&laptop, "POST", "/api/logout"), 204);
    assert_eq!(recipients(&mut desktop, &relay.pushes), ["first", "second", "stored"], "another device logged out");

    let known = relay.jwt("leaver");
    assert_eq!(add_phone(&known, &id), 200);
    assert_eq!(status(&known, "POST", "/api/logout"), 204);
    assert_eq!(recipients(&mut desktop, &relay.pushes), ["first", "stored"]);

    assert_eq!(status(&relay.jwt("leaver"), "POST", "/api/logout"), 204);
    assert_eq!(recipients(&mut desktop, &relay.pushes), ["stored"], "any phone may have held an unused JWT");
    let back = relay.jwt("leaver");
    let _phone = back.register("mobile", &register(&id));
    back.devices();
    assert_eq!(recipients(&mut desktop, &relay.pushes), ["second", "stored"]);
}

pub fn unseen_older_jwts_do_not_undo_a_deletion_or_revocation(relay: &JwtRelay) {
    let older = |id| relay.jwt_with("victim", id, 60, 600);
    let (owner, lost) = (relay.jwt("victim"), relay.jwt("victim"));
    let id = lost.add("mobile");
    assert_eq!(status(&owner, "DELETE", &format!("/api/devices/{id}")), 204);
    assert_eq!([&lost, &older("a"), &relay.jwt("victim")].map(|jwt| add_phone(jwt, &id)), [401, 409, 200]);
    expect_refused(older("b").says("mobile", &register(&id)), "desktopDeviceForgotten", 1008);

    relay.server.command(&["account", "revoke-all", "victim"]);
    assert_eq!(
        [&owner, &older("c"), &relay.jwt("victim")].map(|jwt| status(jwt, "GET", "/api/devices")),
        [401, 401, 200]
    );

    relay.server.account("gone");
    relay.server.command(&["account", "delete", "gone"]);
    assert_eq!(status(&relay.jwt_with("gone", "d", 60, 600), "GET", "/api/devices"), 401);
    assert!(!relay.server.command(&["account", "list"]).contains("gone"));
}

pub fn revocation_stops_pushes(relay: &JwtRelay) {
    let mut desktop = relay.witness("revoked").desktop();
    for id in ["one", "two"] {
        reachable(&relay.jwt_with("revoked", id, 0, 600), "ios", id);
    }
    for (settings, expected) in [
        ("revoked-jtis = ['one']", &["stored", "two"][..]),
        ("revoked-subs = ['revoked']", &["stored"]),
        ("", &["one", "stored", "two"]),
    ] {
        relay.reload(settings);
        assert_eq!(recipients(&mut desktop, &relay.pushes), expected, "{settings}");
    }
    relay.server.command(&["account", "revoke-all", "revoked"]);
    let renewed = relay.jwt("revoked");
    reachable(&renewed, "ios", "renewed");
    assert_eq!(recipients(&mut renewed.desktop(), &relay.pushes), ["renewed"]);
}

/// Checks a relay that was started on [`SCHEMA_2`].
pub fn migrated_data_is_whole(relay: &JwtRelay) {
    let secret = |label| relay.server.bearer(SCHEMA_2.lines().find_map(|line| line.strip_prefix(label)).unwrap());
    let [token, valid, logged_out] = ["-- token: ", "-- valid JWT: ", "-- logged-out JWT: "].map(secret);
    let names: Vec<Value> = valid.devices().into_iter().map(|mut device| device["name"].take()).collect();
    assert_eq!(names, ["stored", "valid", "logged-out", "expired"]);
    assert_eq!(status(&logged_out, "GET", "/api/devices"), 401);
    assert_eq!(add_phone(&token, "00000000-0000-4000-8000-000000000004"), 409, "the deleted phone stays deleted");
    assert_eq!(recipients(&mut token.desktop(), &relay.pushes), ["stored", "valid"]);
}

#[test]
fn an_expired_jwt_loses_its_connection_but_keeps_its_pushes_and_its_resume_token() {
    expiry_ends_only_the_connection(&JwtRelay::start("", ""));
}

#[test]
fn a_phone_that_logs_out_with_a_refreshed_jwt_gets_no_more_pushes() {
    logout_with_a_refreshed_jwt_stops_pushes(&JwtRelay::start("", ""));
}

#[test]
fn a_jwt_issued_before_a_deletion_or_revocation_is_refused_even_if_never_used() {
    unseen_older_jwts_do_not_undo_a_deletion_or_revocation(&JwtRelay::start("", ""));
}

#[test]
fn revoked_subjects_and_ids_get_no_pushes() {
    revocation_stops_pushes(&JwtRelay::start("", ""));
}

#[test]
fn a_second_issuer_neither_shares_nor_takes_over_existing_accounts() {
    let relay = JwtRelay::start("", SCHEMA_2);
    let secret = relay.server.directory().join("secret");
    relay.reload(&format!(
        "[[auth.jwt]]\nissuer = 'other'\naudience = 'relay'\ndevices = true\nsecret-file = {secret:?}\naccount-prefix = 'other:'"
    ));
    let other = relay.signed(json!({"iss": "other", "aud": "relay", "sub": "ann", "exp": 4_000_000_000_u64}));
    reachable(&other, "ios", "other");
    assert_eq!([&relay.jwt("ann"), &other].map(|ann| ann.devices().len()), [4, 1]);
    assert_eq!(recipients(&mut other.desktop(), &relay.pushes), ["other"]);
    assert_eq!(recipients(&mut relay.jwt("ann").desktop(), &relay.pushes), ["stored", "valid"]);
}

#[test]
fn a_schema_2_database_opens_whole() {
    migrated_data_is_whole(&JwtRelay::start("", SCHEMA_2));
}
