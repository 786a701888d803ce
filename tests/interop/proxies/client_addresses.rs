//! Every proxy configuration, generated or in the guide, reports each client's real address to the relay.

use std::fs;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::path::Path;

use socket2::{Domain, Socket, Type};

use super::{
    HAPROXY_CHANGES, NGINX_CHANGES, Proxy, TOKEN, generated_config, haproxy_command, nginx_command, require_tools,
    start_caddy,
};
use crate::support::*;

/// Returns the generated configuration for `program`, and each one that a code block of the manual describes.
fn configurations(program: &str) -> Vec<String> {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
    let pages = ["guide", "reference"].into_iter().flat_map(|folder| fs::read_dir(docs.join(folder)).unwrap());
    let manual: String = pages.map(|page| fs::read_to_string(page.unwrap().path()).unwrap()).collect();
    let generated = generated_config(program);

    let blocks = manual.split("```").filter_map(|block| block.strip_prefix(program)?.strip_prefix('\n'));
    let recipes = blocks.filter(|block| block.contains("proxy_pass") || block.contains("backend"));
    recipes.map(|recipe| complete_recipe(recipe, &generated)).chain([generated.clone()]).collect()
}

/// Applies a recipe that consists of edits to the generated configuration. Returns any other recipe unchanged.
pub(super) fn complete_recipe(recipe: &str, generated: &str) -> String {
    let Some(edits) = recipe.strip_prefix("# Replace \"") else { return recipe.to_owned() };
    let edits = edits.split("# Replace \"").map(|edit| edit.split_once("\" with:\n").unwrap());
    edits.fold(generated.to_owned(), |site, (old, new)| site.replace(old, new.trim()))
}

/// Replaces the address of every relay with `127.0.0.1:8787`.
fn with_one_relay(site: &str) -> String {
    let replace = |word: &str| word.split_once(":8787").map(|(_, rest)| format!("127.0.0.1:8787{rest}"));
    site.split(' ').map(|word| replace(word).unwrap_or_else(|| word.to_owned())).collect::<Vec<_>>().join(" ")
}

/// Requests a stream from 127.0.0.`client`, with a forged `X-Forwarded-For`. Returns the socket and the status.
fn request_stream(proxy: &Proxy, host: &str, target: &str, client: u8, forged: u8) -> (Socket, String) {
    let mut socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from(([127, 0, 0, client], 0)).into()).unwrap();
    socket.connect(&proxy.address.into()).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();

    let fields = format!("Host: {host}\r\nAuthorization: Bearer {TOKEN}\r\nX-Forwarded-For: 192.0.2.{forged}");
    let request = format!("GET {target} HTTP/1.1\r\n{fields}\r\n\r\n");
    socket.write_all(request.as_bytes()).unwrap();
    let mut line = [0; 12];
    socket.read_exact(&mut line).unwrap();
    (socket, String::from_utf8_lossy(&line[9..]).into_owned())
}

/// Checks that each client gets its own limit of one stream, whatever address it names.
fn check_limit_per_address(site: &str, start: impl FnOnce(&Relay) -> Proxy) {
    let data = scratch_directory("client-addresses");
    let relay = Relay::start(|options| {
        options.token(TOKEN).env("AEP_TRUSTED_PROXIES", "127.0.0.1").env("AEP_ADDRESS_CONNECTIONS", 1);
        options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", data.display());
    });
    let proxy = start(&relay);
    let host = site.split_whitespace().find(|word| word.ends_with(".relay.example")).unwrap_or("relay.example");

    // Some recipes route the session transport separately.
    let requests = [
        ("/stream", 2, 1, "200"),
        ("/stream", 3, 1, "200"),
        ("/stream", 2, 2, "429"),
        ("/aep/events?session_id=a", 4, 1, "200"),
        ("/aep/events?session_id=b", 4, 3, "429"),
    ];
    let mut streams = Vec::new();
    for (target, client, forged, expected) in requests {
        let (stream, status) = request_stream(&proxy, host, target, client, forged);
        assert_eq!(status, expected, "{target} from client {client}, which names {forged}, through\n{site}");
        streams.push(stream);
    }

    drop(relay);
    fs::remove_dir_all(data).unwrap();
}

#[test]
#[ignore = "needs other programs"]
fn behind_every_recipe_each_client_has_its_own_address_limit_and_cannot_name_another() {
    require_tools();
    require::program_path("caddy");
    let [nginx, haproxy] = ["nginx", "haproxy"].map(configurations);
    assert!(nginx.len() >= 3 && haproxy.len() >= 2, "the recipes were not found");

    for site in nginx {
        // A `location` that sets any header inherits none.
        let mut scopes = site.split(['{', '}']).filter(|scope| scope.contains("proxy_set_header"));
        assert!(scopes.all(|scope| scope.contains("X-Forwarded-For")), "{site}");

        let plain = [("listen 127.0.0.1:8080;", "listen ADDRESS; listen TLS; access_log off;")];
        let changes = if site.contains("listen 443") { NGINX_CHANGES } else { &plain };
        check_limit_per_address(&site, |relay| {
            Proxy::start_with_config(relay, "nginx", with_one_relay(&site), changes, nginx_command)
        });
    }
    for site in haproxy {
        check_limit_per_address(&site, |relay| {
            Proxy::start_with_config(relay, "haproxy", with_one_relay(&site), HAPROXY_CHANGES, haproxy_command)
        });
    }
    check_limit_per_address("the Caddy recipe", start_caddy);
}
