//! Accounts in a PostgreSQL server that is 30 ms away.

use std::sync::mpsc;
use std::thread;

use serde_json::json;

use crate::harness::{Account, Server, register_frame, scratch_path, upgrade_request};
use crate::jwt::JwtRelay;
use crate::support::postgres::{Postgres, app_role_url};
use crate::support::proxy::DistantLink;
use crate::support::{DEADLINE, Http, Options, Ws, request_bytes, wait_until};

const DEVICES: usize = 300;
const ACCOUNTS: usize = 30;

fn distant_database(port: u16) -> (DistantLink, String) {
    let link = DistantLink::to(([127, 0, 0, 1], port).into(), 30);
    let url = app_role_url(&[link.address.port()], "plain?sslmode=disable");
    (link, url)
}

fn without_timeouts_or_polls(options: &mut Options) {
    options.env("AEP_DEVICE_VALIDATION_TIME", 120).env("AEP_DEVICE_LOOK_INTERVAL", 600);
    options.env("AEP_DEVICE_REGISTER_TIME", 120);
}

fn phone_id(number: usize) -> String {
    format!("10000000-0000-4000-8000-{number:012}")
}

/// Adds the accounts `user0` and so on, and deals the phones out to them. Phone `n` has the token `secret{n}`.
fn add_phones(postgres: &Postgres, accounts: usize) {
    let sql = format!(
        "INSERT INTO account (id, name) SELECT gen_random_uuid(), 'user' || n FROM generate_series(0, {accounts} - 1) n;
         CREATE TEMP TABLE phone AS SELECT '10000000-0000-4000-8000-' || lpad(n::text, 12, '0') AS id, a.id AS account,
                 encode(sha256(('secret' || n)::bytea), 'hex') AS hash
             FROM generate_series(0, {DEVICES} - 1) n JOIN account a ON name = 'user' || n % {accounts};
         INSERT INTO device SELECT id, account, 'mobile', 'phone', 1, 0, 1, NULL, 'offline', NULL, 0 FROM phone;
         INSERT INTO credential SELECT id, account, left(hash, 16), hash, 1, 1, 1, 1 FROM phone"
    );
    postgres.run_as_superuser("plain", &sql);
}

fn api_request(secret: &str, method: &str, path: &str, body: &str) -> Vec<u8> {
    let authorization = format!("Bearer {secret}");
    let headers = [("Authorization", &*authorization), ("Content-Type", "application/json")];
    request_bytes(method, path, &headers, body.as_bytes())
}

#[track_caller]
fn expect_shared_round_trips<T>(link: &DistantLink, job: &str, run: impl FnOnce() -> T) -> T {
    let before = link.round_trips();
    let result = run();

    let round_trips = link.round_trips() - before;
    assert!(round_trips < DEVICES, "{job} took {round_trips} round trips for {DEVICES} items");
    result
}

/// Phones that all act at the same time.
struct Crowd<'a> {
    postgres: &'a Postgres,
    link: &'a DistantLink,
    server: &'a Server,
    phones: Vec<Account<'a>>,
}

impl Crowd<'_> {
    /// Sends each phone's request while the database is held, so that the test's own speed does not matter.
    fn send(&self, request: impl Fn(usize, &str) -> Vec<u8>) -> Vec<Http> {
        let mut connections = Vec::new();
        self.link.hold_traffic_during(|| {
            for (number, phone) in self.phones.iter().enumerate() {
                let mut http = Http::connect(self.server);
                http.send(request(number, &phone.secret));
                connections.push(http);
            }
        });
        connections
    }

    fn await_saved_presence(&self, presence: &str) {
        let count = format!("SELECT count(*) FROM device WHERE presence = '{presence}'");
        wait_until(presence, || self.postgres.run_as_superuser("plain", &count) == DEVICES.to_string());
    }

    fn connect(&self) -> Vec<Ws> {
        let upgrades = self.send(|_, secret| upgrade_request(secret, &[("X-Client-Type", "mobile")]));
        let mut sockets: Vec<_> = upgrades.into_iter().map(Ws::from_pending_upgrade).collect();

        self.link.hold_traffic_during(|| {
            for (number, socket) in sockets.iter_mut().enumerate() {
                socket.send_text(register_frame(&phone_id(number)).to_string());
            }
        });
        for socket in &mut sockets {
            assert_eq!(socket.read_json()["type"], "registered");
        }

        self.await_saved_presence("connected");
        sockets
    }

    fn check_reconnect(&self, job: &str) {
        drop(expect_shared_round_trips(self.link, job, || self.connect()));
        self.await_saved_presence("offline");
    }

    fn list_devices(&self) {
        for mut http in self.send(|_, secret| api_request(secret, "GET", "/api/devices", "")) {
            assert_eq!(http.read_response().json()["devices"].as_array().map(Vec::len), Some(DEVICES / ACCOUNTS));
        }
    }

    fn save_push_tokens(&self) {
        let requests = self.send(|number, secret| {
            let body = json!({"deviceId": phone_id(number), "platform": "ios", "token": phone_id(number)});
            api_request(secret, "PUT", "/api/devices/push-token", &body.to_string())
        });

        for mut http in requests {
            assert_eq!(http.read_response().status, 204);
        }
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn phones_with_stored_tokens_share_round_trips_through_pgbouncer() {
    let mut postgres = Postgres::start();
    let (link, url) = distant_database(postgres.start_pgbouncer());
    let server = Server::start_in_directory(scratch_path("distant"), &url, without_timeouts_or_polls);
    add_phones(&postgres, ACCOUNTS);

    let phones = (0..DEVICES).map(|number| server.account_with_secret(&format!("secret{number}"))).collect();
    let crowd = Crowd { postgres: &postgres, link: &link, server: &server, phones };
    crowd.check_reconnect("connecting");
    expect_shared_round_trips(&link, "listing devices", || crowd.list_devices());
    expect_shared_round_trips(&link, "saving push tokens", || crowd.save_push_tokens());

    assert_eq!(server.metric_sum("account_failures", ""), 0);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn phones_with_new_or_known_jwts_share_round_trips() {
    let postgres = Postgres::start();
    let (link, url) = distant_database(postgres.port);
    let relay = JwtRelay::start_with(&url, "", without_timeouts_or_polls);
    add_phones(&postgres, ACCOUNTS);

    let phones = (0..DEVICES).map(|number| relay.account_with_jwt(&format!("user{}", number % ACCOUNTS))).collect();
    let crowd = Crowd { postgres: &postgres, link: &link, server: &relay.server, phones };
    crowd.check_reconnect("connecting with new JWTs");
    crowd.check_reconnect("connecting with known JWTs");

    assert_eq!(postgres.run_as_superuser("plain", "SELECT count(*) FROM token_use"), DEVICES.to_string());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_phone_gets_its_list_while_connecting_devices_fill_the_queue() {
    let postgres = Postgres::start();
    let (link, url) = distant_database(postgres.port);
    let server = Server::start_in_directory(scratch_path("distant"), &url, |options| {
        without_timeouts_or_polls(options.env("AEP_DEVICE_MAX_QUESTIONS", 1));
    });
    add_phones(&postgres, ACCOUNTS);

    // One request takes the only slot. The response to the other shows that it has done so.
    let fill_queue = |request: Vec<u8>| {
        let (sender, statuses) = mpsc::channel();
        for sender in [sender.clone(), sender] {
            let mut http = Http::connect(&server);
            http.send(&request);
            thread::spawn(move || sender.send(http.read_response_head().status));
        }

        statuses.recv_timeout(DEADLINE).unwrap();
        statuses
    };

    link.hold_traffic(true, true);
    let upgrade = fill_queue(upgrade_request("secret0", &[]));
    let list = fill_queue(api_request("secret1", "GET", "/api/devices", ""));
    link.release_traffic();

    assert_eq!((upgrade.recv(), list.recv()), (Ok(101), Ok(200)));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn account_commands_pay_no_round_trip_per_token() {
    let postgres = Postgres::start();
    let (link, url) = distant_database(postgres.port);
    let server = Server::start_in_directory(scratch_path("distant"), &url, without_timeouts_or_polls);
    add_phones(&postgres, 1);

    let lost = phone_id(0);
    let uses = format!("INSERT INTO token_use SELECT id, '{lost}' FROM credential ORDER BY id LIMIT 100");
    postgres.run_as_superuser("plain", &uses);
    let run =
        |line: &str| expect_shared_round_trips(&link, line, || server.run_command(&Vec::from_iter(line.split(' '))));

    assert_eq!(run("device list user0").matches("mobile").count(), DEVICES);
    assert_eq!(run("token list user0").matches("(phone)").count(), 100);

    let printed = run(&format!("device delete user0 {lost}"));
    assert_eq!(printed.matches("revoked token").count(), 100);
    assert_eq!(printed.matches("stays valid").count(), DEVICES - 100);
    assert_eq!(
        postgres.run_as_superuser("plain", "SELECT count(*), min(number), max(number) FROM revoked"),
        "101|1|101"
    );

    run("account delete user0");
}
