//! The account API on the admin listener, and its benchmark.

use std::time::Instant;

use serde_json::{Value, json};

use crate::access_revocation::add_phone;
use crate::harness::Server;
use crate::support::{Http, Response, request_bytes};

/// An application's backend, with one connection to the admin listener.
struct AccountApiClient(Http);

impl AccountApiClient {
    fn connect(server: &Server) -> Self {
        Self(Http::connect_to(server.admin_address()))
    }

    #[track_caller]
    fn request_expecting_status(&mut self, line: &str, body: &str, status: u16) -> Response {
        let (method, target) = line.split_once(' ').unwrap();
        let headers = [("Authorization", "Bearer operator"), ("Content-Type", "application/json")];
        self.0.send(request_bytes(method, target, &headers, body.as_bytes()));
        let response = self.0.read_response();
        assert_eq!(response.status, status, "{line} {body}: {}", response.text());
        response
    }
}

fn string_member<'a>(object: &'a Value, member: &str) -> &'a str {
    object[member].as_str().unwrap()
}

pub fn check_account_lifecycle(server: &Server) {
    let mut backend = AccountApiClient::connect(server);
    let body = r#"{"name":"zoë+a/b'@example.com"}"#;
    let path = "/accounts/zo%C3%AB+a%2Fb'@example.com";
    let account = backend.request_expecting_status("POST /accounts", body, 201).json();
    backend.request_expecting_status("POST /accounts", body, 409);
    assert_eq!(
        backend.request_expecting_status("GET /accounts?after=z", "", 200).json(),
        json!({"accounts": [account], "next": null})
    );

    let mut token =
        backend.request_expecting_status(&format!("POST {path}/tokens"), r#"{"expires_in_s":3600}"#, 201).json();
    assert_eq!(token["expires_at_ms"], token["issued_at_ms"].as_u64().unwrap() + 3_600_000);
    let mut key =
        backend.request_expecting_status(&format!("POST {path}/keys"), r#"{"scopes":["write","read"]}"#, 201).json();
    assert_eq!((&key["scopes"], &key["expires_at_ms"]), (&json!(["read", "write"]), &Value::Null));
    for (issued, kind, other) in [(&mut token, "tokens", "keys"), (&mut key, "keys", "tokens")] {
        let secret = issued.as_object_mut().unwrap().remove("secret").unwrap();
        let mut desktop = server.account_with_secret(secret.as_str().unwrap()).connect_new_desktop();
        assert_eq!(
            backend.request_expecting_status(&format!("GET {path}/{kind}"), "", 200).json(),
            json!({kind: [issued], "next": null})
        );
        backend.request_expecting_status(&format!("DELETE /{other}/{}", string_member(issued, "id")), "", 404);
        backend.request_expecting_status(&format!("DELETE /{kind}/{}", string_member(issued, "id")), "", 204);
        desktop.expect_close(4004);
        assert!(!server.stderr().contains(secret.as_str().unwrap()));
    }

    let sign_in = || {
        server.account_with_secret(string_member(
            &AccountApiClient::connect(server).request_expecting_status(&format!("POST {path}/tokens"), "", 201).json(),
            "secret",
        ))
    };
    let mut phone = sign_in().connect_new_phone("");
    let unused = sign_in();
    assert_eq!(
        backend.request_expecting_status(&format!("DELETE {path}/credentials"), "", 200).json(),
        json!({"revoked": 2})
    );
    phone.expect_close(4004);
    assert_eq!(add_phone(&unused, &phone.id), 401);

    let mut phone = sign_in().connect_new_phone("");
    backend.request_expecting_status(&format!("DELETE {path}"), "", 204);
    phone.expect_close(4004);
    backend.request_expecting_status(&format!("POST {path}/tokens"), "", 404);
    backend.request_expecting_status("POST /accounts", body, 201);
    assert_eq!((sign_in().list_devices().len(), add_phone(&sign_in(), &phone.id)), (0, 201));
}

#[test]
fn the_admin_api_manages_accounts_tokens_and_keys() {
    check_account_lifecycle(&Server::start_with_admin_api("", ""));
}

#[test]
fn every_route_needs_the_admin_token() {
    let guarded = Server::start_with_admin_api("", "");
    let open = Server::start(|options| {
        options.env("AEP_ADMIN", 0).env("AEP_ADMIN_HOSTS", "relay.internal");
    });
    let user = format!("Bearer {}", guarded.create_account("a").secret);
    let lists = ["/accounts", "/accounts/a/tokens", "/accounts/a/keys"].map(|path| [("GET", path), ("POST", path)]);
    let deletions = ["/accounts/a", "/accounts/a/credentials", "/tokens/x", "/keys/x"].map(|path| ("DELETE", path));
    for (method, path) in lists.into_iter().flatten().chain(deletions) {
        for (server, status) in [(&guarded, 401), (&open, 403)] {
            let mut http = Http::connect_to(server.admin_address());
            http.send(request_bytes(method, path, &[("Authorization", &user)], b""));
            assert_eq!(http.read_response().status, status, "{method} {path}");
        }
    }
}

#[test]
fn invalid_requests_are_refused_and_issue_nothing() {
    let server = Server::start_with_admin_api("", "");
    let mut backend = AccountApiClient::connect(&server);
    for body in ["", "{", r#"["a"]"#, r#"{"name":""}"#, r#"{"name":"a\n"}"#, r#"{"name":1}"#, &"[".repeat(4000)] {
        backend.request_expecting_status("POST /accounts", body, 400);
    }
    backend.request_expecting_status("POST /accounts", r#"{"name":"a"}"#, 201);
    for body in [r#"{"expires_in":5}"#, r#"{"expires_in_s":0}"#, r#"{"expires_in_s":-1}"#, r#"{"scopes":["read"]}"#] {
        backend.request_expecting_status("POST /accounts/a/tokens", body, 400);
    }
    for body in ["", r#"{"scopes":[]}"#, r#"{"scopes":["read","admin"]}"#] {
        backend.request_expecting_status("POST /accounts/a/keys", body, 400);
    }
    assert_eq!(backend.request_expecting_status("DELETE /accounts/a/credentials", "", 200).json()["revoked"], 0);
}

/// Creates accounts over several connections, and issues a token for each.
fn create_accounts(server: &Server, accounts: usize, connections: usize) {
    std::thread::scope(|scope| {
        for first in 0..connections {
            scope.spawn(move || {
                let mut backend = AccountApiClient::connect(server);
                for number in (first..accounts).step_by(connections) {
                    backend.request_expecting_status("POST /accounts", &format!(r#"{{"name":"user-{number}"}}"#), 201);
                    backend.request_expecting_status(&format!("POST /accounts/user-{number}/tokens"), "", 201);
                }
            });
        }
    });
}

#[test]
fn long_lists_come_in_pages() {
    let server = Server::start_with_admin_api("", "");
    create_accounts(&server, 1001, 16);
    let mut backend = AccountApiClient::connect(&server);
    let first = backend.request_expecting_status("GET /accounts?limit=1000", "", 200).json();
    assert_eq!(first["accounts"].as_array().unwrap().len(), 1000);
    let rest = backend
        .request_expecting_status(&format!("GET /accounts?limit=1&after={}", string_member(&first, "next")), "", 200)
        .json();
    assert_eq!((string_member(&rest["accounts"][0], "name"), &rest["next"]), ("user-999", &Value::Null));
    assert_eq!(server.run_command(&["account", "list"]).lines().count(), 1 + 1001);
}

/// `cargo test --release --test devices account_creation_benchmark -- --ignored --nocapture`
///
/// `BENCH_ACCOUNTS` and `BENCH_CONNECTIONS` set the size. `BENCH_DATABASE_URL` selects an empty PostgreSQL database.
#[test]
#[ignore = "a measurement"]
#[allow(clippy::print_stdout, reason = "it reports a measurement")]
fn account_creation_benchmark() {
    let setting = |name, default| std::env::var(name).map_or(default, |value| value.parse().unwrap());
    let accounts = setting("BENCH_ACCOUNTS", 10_000);
    let connections = setting("BENCH_CONNECTIONS", 8);
    let server = Server::start_with_admin_api(&std::env::var("BENCH_DATABASE_URL").unwrap_or_default(), "");
    let began = Instant::now();
    create_accounts(&server, accounts, connections);
    println!("{accounts} accounts with tokens over {connections} connections: {:.2?}", began.elapsed());
    assert_eq!(server.run_command(&["account", "list"]).lines().count(), 1 + accounts);
}
