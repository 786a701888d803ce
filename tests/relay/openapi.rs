//! `/openapi.json` describes exactly the routes that a listener serves, and the tokens that they need.
//!
//! The relay lists every row of its route tables, and gives a row that no fragment describes no `operationId`. These
//! tests therefore keep no list of routes.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::support::*;

const ADMIN_TOKEN: &str = "operator";
/// The settings that add or remove routes, apart from failover and cells.
const FEATURES: [&str; 4] = ["AEP_SESSIONS", "AEP_DEVICES", "AEP_METRICS", "AEP_PAGE"];

/// A path template and a method in lower case.
type Operation = (String, String);

/// Sends a request to either listener, and reads only the head of the response.
fn request_and_read_head(address: SocketAddr, method: &str, template: &str, fields: &[(&str, &str)]) -> Response {
    let mut http = Http::connect_to(address);
    http.send(request_bytes(&method.to_uppercase(), &template.replace(['{', '}'], ""), fields, b""));
    http.read_response_head()
}

/// Fetches a description. The main listener ignores the admin token.
#[track_caller]
fn fetch_openapi_document(address: SocketAddr) -> Value {
    let mut http = Http::connect_to(address);
    http.send(request_bytes("GET", "/openapi.json", &[("authorization", &format!("Bearer {ADMIN_TOKEN}"))], b""));
    let response = http.read_response();
    assert_eq!(response.status, 200);
    response.json()
}

fn described_operations(document: &Value) -> BTreeSet<Operation> {
    let paths = document["paths"].as_object().unwrap();
    let methods = |item: &Value| item.as_object().unwrap().keys().cloned().collect::<Vec<_>>();
    paths.iter().flat_map(|(path, item)| methods(item).into_iter().map(|method| (path.clone(), method))).collect()
}

/// Returns the operations in the source tree's fragments, each with its `operationId`.
fn operations_in_source_files() -> Vec<(Operation, String)> {
    let files = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/gateway/openapi")).unwrap();
    let files = files.map(|entry| entry.unwrap().path());
    let fragments = files.filter(|path| path.extension().is_some_and(|extension| extension == "json"));
    fragments.flat_map(|path| operations_with_ids(&serde_json::from_slice(&fs::read(path).unwrap()).unwrap())).collect()
}

/// Returns a document's operations with their ids, and fails if a route is not described.
fn operations_with_ids(document: &Value) -> Vec<(Operation, String)> {
    let with_id = |(path, method): Operation| {
        let id = document["paths"][&path][&method]["operationId"].as_str();
        let id = id.unwrap_or_else(|| panic!("describe `{method} {path}` in a JSON file in src/gateway/openapi"));
        ((path, method), id.to_owned())
    };
    described_operations(document).into_iter().map(with_id).collect()
}

/// Asserts that the listener routes the operations of its description, and no other operation of any fragment.
fn assert_routes_match_description(address: SocketAddr, document: &Value, written: &[(Operation, String)]) {
    let described = described_operations(document);
    let candidates: BTreeSet<_> = written.iter().map(|(operation, _)| operation).chain(&described).collect();
    for operation @ (path, method) in candidates {
        // Without a token, a route refuses the request and changes nothing.
        let status = request_and_read_head(address, method, path, &[("accept", "text/html")]).status;
        let requirements = document["paths"][path][method]["security"].as_array();
        let is_public = requirements.is_some_and(|list| list.is_empty() || list.contains(&json!({})));
        if described.contains(operation) {
            // A standby responds to its health check with 503.
            let expected: &[u16] = if is_public { &[200, 503] } else { &[401] };
            assert!(expected.contains(&status), "{method} {path} is described, but got {status}");
        } else if !is_account_operation(path) {
            assert!(matches!(status, 404 | 405), "{method} {path} is not described, but got {status}");
        }
    }
}

/// Without `--devices`, the account routes still check the token before they respond with 404.
fn is_account_operation(path: &str) -> bool {
    ["/accounts", "/tokens/", "/keys/"].iter().any(|prefix| path.starts_with(prefix))
}

fn start_with_admin(configure: impl FnOnce(&mut Options)) -> Relay {
    Relay::start(|options| {
        options.token("sesame").env("AEP_ADMIN", "127.0.0.1:0");
        options.env("AEP_ADMIN_TOKEN", ADMIN_TOKEN).env("AEP_ADMIN_HOSTS", "relay.internal");
        configure(options.env("AEP_DATA_DIR", scratch_path("openapi").display()));
    })
}

#[test]
fn each_combination_of_features_describes_exactly_its_routes() {
    let written = operations_in_source_files();
    let mut served = BTreeSet::new();
    let mut check = |relay: Relay| {
        for address in [relay.address(), relay.admin_address()] {
            let document = fetch_openapi_document(address);
            served.extend(operations_with_ids(&document));
            assert_routes_match_description(address, &document, &written);
        }
    };
    for combination in 0..1 << FEATURES.len() {
        check(start_with_admin(|options| {
            for (bit, setting) in FEATURES.iter().enumerate() {
                options.env(setting, if combination >> bit & 1 == 1 { "on" } else { "off" });
            }
        }));
    }
    // A relay whose database is unreachable starts as a standby, which has the routes of failover.
    let missing_socket = scratch_path("no-database").display().to_string().replace('/', "%2F");
    check(start_with_admin(|options| {
        options.env("AEP_SESSIONS", "on");
        options.env("AEP_SESSION_DATABASE_URL", format!("postgres://relay@{missing_socket}/relay?sslmode=disable"));
    }));
    let map = scratch_path("cells.map");
    fs::write(&map, "/ west\n").unwrap();
    check(start_with_admin(|options| {
        options.env("AEP_CELL", "west").env("AEP_CELL_MAP", map.display());
    }));
    let unserved: Vec<_> = written.iter().filter(|operation| !served.contains(operation)).collect();
    assert!(unserved.is_empty(), "no route table has these operations: {unserved:?}");
}

#[test]
fn account_routes_are_described_only_with_devices() {
    for (devices, is_described) in [("on", true), ("off", false)] {
        let relay = start_with_admin(|options| {
            options.env("AEP_DEVICES", devices);
        });
        assert_eq!(fetch_openapi_document(relay.admin_address())["paths"]["/accounts"].is_object(), is_described);
    }
}

#[test]
fn description_is_public_on_the_main_listener_and_protected_on_the_admin_listener() {
    let relay = start_with_admin(|_| ());
    assert_eq!(request_and_read_head(relay.address(), "GET", "/openapi.json", &[]).status, 200);
    assert_eq!(request_and_read_head(relay.admin_address(), "GET", "/openapi.json", &[]).status, 401);
    assert_eq!(request_and_read_head(relay.address(), "POST", "/openapi.json", &[]).status, 405);
}

#[test]
fn each_listener_names_the_origin_of_its_description_as_the_server() {
    let relay = start_with_admin(|_| ());
    for address in [relay.address(), relay.admin_address()] {
        assert_eq!(fetch_openapi_document(address)["servers"], json!([{"url": "/"}]));
    }
}

#[test]
fn security_schemes_list_each_way_to_send_the_token() {
    let relay = start_with_admin(|_| ());
    let main = fetch_openapi_document(relay.address());
    let admin = fetch_openapi_document(relay.admin_address());
    assert_eq!(main["paths"]["/history"]["get"]["security"], json!([{"token": []}, {"tokenInQuery": []}]));
    assert_eq!(main["paths"]["/history"]["delete"]["security"], json!([{"token": []}]));
    assert_eq!(admin["paths"]["/state"]["get"]["security"], json!([{"token": []}]));
    assert_eq!(admin["components"]["securitySchemes"].as_object().unwrap().len(), 1);
}

#[test]
fn relay_without_a_token_describes_no_security_scheme() {
    let document = fetch_openapi_document(Relay::start_default().address());
    assert_eq!(document["info"]["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(document["components"]["securitySchemes"], json!({}));
    assert_eq!(document["paths"]["/events"]["post"]["security"], json!([]));
    assert!(document["paths"]["/events"]["post"]["responses"]["401"].is_null());
}

#[test]
fn reload_that_adds_a_token_changes_the_description() {
    let file = scratch_path("openapi.toml");
    let token_file = scratch_path("openapi-token");
    fs::write(&token_file, "sesame").unwrap();
    fs::write(&file, "").unwrap();
    let relay = Relay::start(|options| {
        options.env("AEP_CONFIG", file.display()).env("AEP_CORES", 1);
    });
    let has_token = || fetch_openapi_document(relay.address())["components"]["securitySchemes"]["token"].is_object();
    assert!(!has_token());
    fs::write(&file, format!("token-file = \"{}\"", token_file.display())).unwrap();
    relay.reload();
    wait_until("the description has the token", has_token);
}
