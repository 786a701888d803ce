//! Checks the structure of the source: imports point down and form no cycles, and only certain modules use the clock,
//! sockets, files, threads and the environment.
//!
//! A path counts wherever it is written, in a `use` or in an expression. Unit tests follow the import rules too, but
//! may open sockets and files.

#![allow(clippy::unwrap_used, reason = "in a test a panic is the report")]

mod ignore_reasons;
mod load_generator;
mod private_fields;
mod source_scanner;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use source_scanner::{Source, assert_no_violations, collect_rust_files, load_generator_sources, relay_sources};

/// The path prefixes that each top-level module of `src/` may import, besides its own. A module without a row
/// fails the test.
const ARROWS: &[(&str, &[&str])] = &[
    ("base", &[]),
    ("limits", &[]),
    ("wire", &["base", "limits"]),
    ("ops", &["wire::json", "base", "limits"]),
    (
        "engine",
        &[
            "wire",
            "base",
            "limits",
            "ops::metrics",
            "ops::platform",
            "ops::principals::PrincipalUsage",
            "ops::trusted_proxies",
            "ops::test_timeouts",
        ],
    ),
    (
        "store",
        &[
            "engine::service",
            "engine::spawn",
            "engine::ThreadGroup",
            "wire",
            "base",
            "limits",
            "ops::cell_report",
            "ops::clock",
            "ops::https_client_tls",
            "ops::metrics",
            "ops::renewable_credential_file",
            "ops::tls",
        ],
    ),
    (
        "protocol",
        &[
            "engine::service",
            "wire",
            "base",
            "limits",
            "ops::cell_report",
            "ops::cells",
            "ops::metrics",
            "ops::principals",
        ],
    ),
    ("cluster", &["relay", "engine::service", "engine::spawn", "wire", "base", "limits", "ops"]),
    (
        "auth",
        &["relay::event::Capture", "relay::filter", "protocol::principal", "engine::spawn", "wire", "base", "ops"],
    ),
    ("gateway", &["auth", "relay", "protocol", "engine::service", "engine::tests", "wire", "base", "limits", "ops"]),
    ("admin", &["gateway", "store::accounts", "protocol", "engine", "ops", "wire", "base", "limits"]),
    (
        "server",
        &[
            "admin", "auth", "cluster", "gateway", "relay", "sessions", "devices", "store", "protocol", "engine",
            "ops", "wire", "base", "limits",
        ],
    ),
    ("client", &["ops", "wire", "base", "limits"]),
    ("cli", &["client::subscription", "ops"]),
    (
        "coding_agents",
        &["cli", "client", "relay::capture", "relay::event", "relay::questions::closing_rules", "ops", "wire", "base"],
    ),
    (
        "commands",
        &[
            "coding_agents",
            "cli",
            "client",
            "auth",
            "relay::capture",
            "relay::event",
            "sessions::admin",
            "store",
            "ops",
            "wire",
            "base",
            "limits",
            "server",
        ],
    ),
    ("main", &[]),
    ("internals", &["relay", "store", "engine", "ops", "wire", "base", "limits"]),
    ("fuzzing", &["coding_agents", "server", "auth", "relay", "sessions", "devices", "store", "engine", "wire"]),
    ("build", &[]),
    ("lib", &["commands", "server"]),
];

/// The protocol modules. None may import another.
const PROTOCOLS: &[&str] = &["relay", "sessions", "devices"];

/// The imports that every protocol is allowed.
const PROTOCOL_SEES: &[&str] = &["protocol", "engine::service", "wire", "base", "limits", "ops::auth", "ops::metrics"];

/// Further imports that only one protocol is allowed.
const BESIDES: &[(&str, &str)] = &[
    ("relay", "ops::cell_report"),
    ("relay", "ops::cells"),
    ("relay", "ops::principals"),
    ("relay", "store::history"),
    ("sessions", "store"),
    ("devices", "store"),
];

/// Restricted APIs: the paths that show their use, and the files that may use them outside unit tests.
const HOMES: &[(&[&str], &[&str])] = &[
    (&["mio::"], &["engine/"]),
    (&["socket2::"], &["engine/", "client/address_race.rs", "client/connection.rs"]),
    (
        &["Instant::now", ".elapsed()"],
        &[
            "auth/key_refresh.rs",
            "engine/clock.rs",
            "relay/archive/commit_pace.rs",
            "cluster/",
            "ops/log/",
            "ops/shutdown.rs",
            "client/",
            "coding_agents/",
            "commands/demo/",
            "commands/move_key/",
            "commands/publish/",
            "commands/relay_check.rs",
            "commands/send_command.rs",
            "commands/tail/",
            "server/cells/map_check.rs",
            "server/history.rs",
            "store/worker/mod.rs",
            "store/accounts/handle.rs",
            "store/leased/backend.rs",
            "store/postgres/mod.rs",
            "store/accounts/worker/",
            "store/push/worker.rs",
        ],
    ),
    (
        &["SystemTime::now", "clock::now_ms"],
        &[
            "auth/key_refresh.rs",
            "auth/verifier.rs",
            "commands/jwt.rs",
            "engine/clock.rs",
            "ops/",
            "server",
            "client/",
            "coding_agents/",
            "commands/questions.rs",
            "commands/relay_check.rs",
            "store/accounts/database/mod.rs",
        ],
    ),
    (
        &["std::fs", "File::open"],
        &[
            "auth/jwks.rs",
            "commands/generate.rs",
            "engine/delivery_blocks/lending.rs",
            "engine/listener.rs",
            "ops/config/",
            "ops/machine_resources.rs",
            "ops/metrics/process.rs",
            "ops/platform.rs",
            "ops/renewable_credential_file.rs",
            "server/mod.rs",
            "server/preflight.rs",
            "server/sendfile.rs",
            "server/snapshot/mod.rs",
            "server/snapshot/progress.rs",
            "store/backup.rs",
            "store/data_directory.rs",
            "store/move_to_postgres.rs",
            "store/history/runs_without_history.rs",
            "store/accounts/version_policy.rs",
            "store/postgres/tls.rs",
            "client/atomic_file.rs",
            "coding_agents/hook/",
            "client/installation.rs",
            "coding_agents/setup/",
            "client/user_files.rs",
            "coding_agents/notify/destination.rs",
            "coding_agents/notify/state_file.rs",
            "commands/publish",
            "commands/tail/positions_file.rs",
            "commands/tail/positions_journal.rs",
        ],
    ),
    (&["async_nats::"], &["cluster/"]),
    (&["rusqlite::"], &["store/"]),
    (&["tokio::", "tokio_postgres::"], &["cluster/", "store/postgres", "store/accounts/postgres.rs", "store/leased/"]),
    (&["ureq::"], &["auth/jwks.rs", "client/", "coding_agents/", "ops/https_client_tls.rs", "store/push/gorush.rs"]),
    (
        &["std::net", "TcpListener", "TcpStream"],
        &[
            "admin/tail.rs",
            "base/listen_address.rs",
            "cluster/nats/greeting.rs",
            "cluster/nats/payload_limit.rs",
            "client/address_race.rs",
            "client/connection.rs",
            "client/http_client.rs",
            "commands/generate.rs",
            "engine/",
            "ops/config/mod.rs",
            "ops/config/admin_listener.rs",
            "ops/allowed_hosts.rs",
            "ops/origins.rs",
            "ops/platform.rs",
            "ops/principals/read_limit.rs",
            "ops/trusted_proxies.rs",
            "auth/client_usage.rs",
            "server",
            "store/postgres/tls.rs",
            "coding_agents/hook/codex_daemon.rs",
            "client/socket.rs",
        ],
    ),
    (
        &["std::env"],
        &[
            "build.rs",
            "cli/invocation.rs",
            "coding_agents/hook/",
            "client/forward_proxy.rs",
            "client/installation.rs",
            "client/user_files.rs",
            "ops/config/mod.rs",
            "ops/machine_resources.rs",
            "ops/platform.rs",
            "ops/test_timeouts.rs",
        ],
    ),
    (
        &["std::thread", "thread::"],
        &[
            "engine/",
            "ops/log",
            "ops/shutdown.rs",
            "ops/machine_resources.rs",
            "server",
            "store/mod.rs",
            "store/accounts/mod.rs",
            "store/push/mod.rs",
            "client/",
            "coding_agents/",
            "commands/demo/",
            "commands/move_key/",
            "commands/publish/",
            "commands/tail/positions_file.rs",
        ],
    ),
    (
        &["thread::sleep"],
        &[
            "ops/log/",
            "server/reload_socket.rs",
            "server/shutdown.rs",
            "client/",
            "coding_agents/",
            "commands/move_key/",
            "commands/publish/",
            "commands/tail/positions_file.rs",
        ],
    ),
    (
        &["std::process"],
        &[
            "build.rs",
            "main.rs",
            "commands/demo/mod.rs",
            "commands/mod.rs",
            "coding_agents/hook/",
            "client/interrupt.rs",
            "coding_agents/setup/",
            "client/atomic_file.rs",
            "server",
            "cli/invocation.rs",
            "ops/shutdown.rs",
            "engine/",
        ],
    ),
];

/// The modules that use no crate except `std` and the text decoder.
const STD_ONLY: &[&str] = &["base", "limits"];

#[test]
fn modules_import_only_from_lower_layers() {
    assert_no_violations(relay_sources().iter().flat_map(forbidden_imports));
}

#[test]
fn clock_sockets_files_and_threads_are_used_only_in_allowed_modules() {
    assert_no_violations(relay_sources().iter().flat_map(restricted_api_violations));
}

#[test]
fn base_and_limits_depend_only_on_std() {
    assert_no_violations(relay_sources().iter().flat_map(external_crate_violations));
}

#[test]
fn every_file_starts_with_a_module_comment() {
    let all = relay_sources().into_iter().chain(load_generator_sources());
    assert_no_violations(all.filter(|s| !s.text.starts_with("//! ")).map(|s| format!("{}: no `//!`", s.path)));
}

#[test]
fn files_have_no_import_cycles() {
    let sources = relay_sources();
    assert_no_violations(find_import_cycles(&sources).into_iter().chain(find_import_cycles(&load_generator_sources())));
}

/// Lists the imports that form cycles between files. Imports from an enclosing module do not count.
fn find_import_cycles(sources: &[Source]) -> Vec<String> {
    let modules: BTreeMap<String, &str> =
        sources.iter().map(|source| (source.module_path().join("::"), source.path.as_str())).collect();
    let of = |source: &Source| {
        let own = source.module_path().join("::");
        let module_of = |path: String| {
            let ends = path.match_indices("::").map(|(at, _)| at).chain([path.len()]);
            ends.filter_map(|end| modules.get_key_value(&path[..end])).last().map(|(module, _)| module.clone())
        };
        let within = |module: &String| own == *module || own.starts_with(&format!("{module}::")) || module.is_empty();
        let imported =
            source.non_test_imports().into_iter().filter_map(module_of).filter(|module| !within(module)).collect();
        (own, imported)
    };
    let mut imports: BTreeMap<String, BTreeSet<String>> = sources.iter().map(of).collect();
    // A file that imports nothing, or that nothing imports, is in no cycle. Remove such files until none is left.
    loop {
        let imported: BTreeSet<String> = imports.values().flatten().cloned().collect();
        let left: BTreeSet<String> = imports
            .iter()
            .filter(|(of, to)| !to.is_empty() && imported.contains(*of))
            .map(|(of, _)| of.clone())
            .collect();
        let before = imports.values().map(BTreeSet::len).sum::<usize>();
        imports.retain(|of, _| left.contains(of));
        imports.values_mut().for_each(|to| to.retain(|to| left.contains(to)));
        if imports.values().map(BTreeSet::len).sum::<usize>() == before {
            break;
        }
    }
    imports.iter().flat_map(|(of, to)| to.iter().map(move |to| format!("{of} → {to} is in a circle"))).collect()
}

#[test]
fn import_cycle_through_several_files_is_detected() {
    let source = |path: &str, text: &str| Source { path: path.to_owned(), text: text.to_owned() };
    let leads_in = source("relay/mod.rs", "mod a;\nmod b;\nmod c;\nuse a::A;");
    let leaf = source("relay/c.rs", "use super::Relay;");
    let straight = [source("relay/a.rs", "use crate::relay::b::B;"), source("relay/b.rs", "use super::c::C;")];
    let [a, b] = straight;
    assert_eq!(find_import_cycles(&[leads_in, leaf, a, b]), Vec::<String>::new(), "a part may name its whole");
    let a = source("relay/a.rs", "use crate::relay::b::{B, D};");
    let b = source("relay/b.rs", "mod inner;\nfn f() { inner::g() }");
    let inner = source("relay/b/inner.rs", "use super::super::a::A;\n#[cfg(test)]\nmod tests { use crate::relay::c; }");
    assert_eq!(
        find_import_cycles(&[a, b, inner]),
        ["relay::a → relay::b", "relay::b → relay::b::inner", "relay::b::inner → relay::a"]
            .map(|import| format!("{import} is in a circle"))
    );
}

#[test]
fn every_test_cited_in_the_protocol_module_docs_exists() {
    let page = relay_sources().into_iter().find(|source| source.path == "protocol/mod.rs").unwrap().text;
    let guards = tests_cited_in_module_docs(&page);
    assert!(guards.len() > 30, "the page names its guards");
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = Vec::new();
    collect_rust_files(&root.join("src"), &mut files);
    collect_rust_files(&root.join("tests"), &mut files);
    let exists = |(file, test): &(String, String)| {
        let ends = [format!("/{file}.rs"), format!("/{file}/mod.rs"), format!("/{file}/tests.rs")];
        let of_file = files.iter().filter(|path| ends.iter().any(|end| path.to_str().unwrap().ends_with(end)));
        of_file.into_iter().any(|path| fs::read_to_string(path).unwrap().contains(&format!("fn {test}()")))
    };
    assert_no_violations(
        guards.into_iter().filter(|guard| !exists(guard)).map(|(file, test)| format!("no test {file}::{test}")),
    );
}

/// Returns the tests that a comment cites as `` `file::test_name` ``.
fn tests_cited_in_module_docs(page: &str) -> Vec<(String, String)> {
    let comments = page.lines().filter_map(|line| line.strip_prefix("//! ")).collect::<Vec<_>>().join(" ");
    let quoted = comments.split('`').skip(1).step_by(2);
    let named = quoted.filter_map(|text| text.rsplit_once("::"));
    let sentences = named.filter(|(_, test)| test.matches('_').count() >= 3);
    sentences.map(|(file, test)| (file.to_owned(), test.to_owned())).collect()
}

#[test]
fn test_citations_are_extracted_from_module_docs() {
    let page =
        "//! Rule ([`Service::on_body`]). `engine/http::a_rule_that_is_kept`,\n//! `next::to_it_on_one_line`. `a::b`";
    let guard = |file: &str, test: &str| (file.to_owned(), test.to_owned());
    assert_eq!(
        tests_cited_in_module_docs(page),
        [guard("engine/http", "a_rule_that_is_kept"), guard("next", "to_it_on_one_line")]
    );
}

/// Returns what a top-level module may import, or `None` if it is unknown.
fn allowed_imports(module: &str) -> Option<&'static [&'static str]> {
    if PROTOCOLS.contains(&module) {
        return Some(PROTOCOL_SEES);
    }
    ARROWS.iter().find(|(of, _)| *of == module).map(|(_, allowed)| *allowed)
}

fn forbidden_imports(source: &Source) -> Vec<String> {
    let Some(allowed) = allowed_imports(source.top_level_module()) else {
        return vec![format!("{}: module `{}` has no row among the arrows", source.path, source.top_level_module())];
    };
    let foreign = |path: &&String| {
        let module = path.split("::").next().unwrap();
        let permitted = |prefix: &&str| *path == prefix || path.starts_with(&format!("{prefix}::"));
        let besides =
            BESIDES.iter().any(|(protocol, prefix)| *protocol == source.top_level_module() && permitted(prefix));
        allowed_imports(module).is_some()
            && module != source.top_level_module()
            && !besides
            && !allowed.iter().any(permitted)
    };
    let paths = source.referenced_crate_paths();
    paths.iter().filter(foreign).map(|path| format!("{}: may not see `{path}`", source.path)).collect()
}

fn restricted_api_violations(source: &Source) -> Vec<String> {
    let code = source.production_code();
    let away = HOMES.iter().filter(|(_, homes)| !homes.iter().any(|home| source.path.starts_with(home)));
    let words = away.flat_map(|(words, _)| words.iter()).filter(|word| mentions_path(&code, word));
    words.map(|word| format!("{}: `{word}` is not at home here", source.path)).collect()
}

fn external_crate_violations(source: &Source) -> Vec<String> {
    if !STD_ONLY.contains(&source.top_level_module()) {
        return Vec::new();
    }
    let code = source.production_code();
    let used = code.lines().filter_map(|line| {
        let line = line.trim_start().trim_start_matches("pub ");
        line.strip_prefix("use ")?.split([':', ';', ' ']).next()
    });
    let foreign =
        used.filter(|root| !["std", "core", "alloc", "encoding_rs", "crate", "super", "source"].contains(root));
    foreign.map(|root| format!("{}: uses `{root}`", source.path)).collect()
}

/// Returns whether the code contains `word`, starting at a word boundary.
fn mentions_path(code: &str, word: &str) -> bool {
    code.match_indices(word).any(|(at, _)| {
        let before = code[..at].chars().next_back();
        word.starts_with('.') || !before.is_some_and(|c| c.is_alphanumeric() || c == '_')
    })
}

#[test]
fn upward_import_is_detected_in_any_syntax() {
    for (path, line) in [
        ("relay/filter.rs", "use crate::gateway::routes;"),
        ("relay/filter.rs", "use crate::engine::core::Core;"),
        ("relay/filter.rs", "use crate::{base::ring, gateway};"),
        ("relay/filter.rs", "use crate::ops::{auth::Access, config::Config};"),
        ("relay/filter.rs", "fn f() { crate::server::run() }"),
        ("relay/filter.rs", "use super::super::gateway::routes;"),
        ("wire/json.rs", "use crate::relay::event::Event;"),
        ("engine/connection/http.rs", "use crate::{\n    limits::{self, Limits},\n    ops::{metrics, auth},\n};"),
        ("limits.rs", "use crate::base::time::Now;"),
        ("attic/junk.rs", ""),
        // `protocol` imports a higher layer or the engine's internals.
        ("protocol/core_ownership.rs", "use crate::relay::Shared;"),
        ("protocol/core_ownership.rs", "use crate::sessions::error;"),
        ("protocol/core_ownership.rs", "use crate::gateway::Gateway;"),
        ("protocol/core_ownership.rs", "fn f() { crate::server::run() }"),
        ("protocol/inbound_queue.rs", "use crate::engine::mailbox::Mailbox;"),
        ("protocol/inbound_queue.rs", "use crate::engine::{service::Mail, core};"),
        ("protocol/mod.rs", "use super::engine::core::Core;"),
        ("protocol/conn_map.rs", "use crate::ops::{auth::Access, metrics::CoreMetrics};"),
        // A lower layer imports `protocol`.
        ("engine/core/", "use crate::protocol::by_conn::ByConn;"),
        ("wire/url.rs", "use crate::protocol::owners;"),
        // One protocol imports another.
        ("relay/mod.rs", "use crate::sessions::envelope;"),
        ("relay/mod.rs", "use crate::store::StoreHandle;"),
        ("store/rows/mod.rs", "use crate::sessions::mode::DeliveryMode;"),
        ("relay/filter/parse.rs", "use super::super::super::devices::lease;"),
        ("sessions/log.rs", "use crate::relay::buffer::Buffer;"),
        ("devices/rpc.rs", "use crate::{protocol::by_conn::ByConn, sessions::lifecycle};"),
    ] {
        let source = Source { path: path.to_owned(), text: line.to_owned() };
        assert_eq!(forbidden_imports(&source).len(), 1, "{path}: {line}");
    }
}

#[test]
fn downward_import_is_allowed() {
    for (path, line) in [
        ("relay/filter.rs", "use crate::engine::service::{ConnId, Outbox};"),
        ("relay/filter.rs", "use crate::ops::{auth, metrics::{Counter, Gauge}};\nuse super::event::Event;"),
        ("relay/filter.rs", "// once lived in crate::gateway"),
        ("relay/reader.rs", "use crate::protocol::by_conn::ByConn;"),
        ("sessions/mod.rs", "use crate::{engine::service::Outbox, protocol::barrier, ops::metrics::CoreMetrics};"),
        ("sessions/mod.rs", "use crate::store::{Edit, StoreHandle};"),
        (
            "protocol/core_ownership.rs",
            "use crate::{engine::service::{ConnId, Mail}, base, limits, ops::metrics, wire::json};",
        ),
        ("gateway/mod.rs", "use crate::{protocol, relay::Relay};"),
        ("engine/core/", "use super::service::Service; use crate::wire::http1::{self, RequestHead};"),
        ("commands/mod.rs", "use crate::{ops::config::Config, server};"),
    ] {
        let source = Source { path: path.to_owned(), text: line.to_owned() };
        assert_eq!(forbidden_imports(&source), Vec::<String>::new(), "{path}: {line}");
    }
}

#[test]
fn clock_socket_or_thread_use_outside_allowed_modules_is_detected() {
    for (path, text) in [
        ("relay/replay.rs", "let now = std::time::Instant::now();"),
        ("engine/connection/http.rs", "let now = Instant::now();"),
        ("gateway/mod.rs", "use mio::Poll;"),
        ("wire/json.rs", "use std::fs::File;"),
        ("engine/core/mod.rs", "std::thread::sleep(time);"),
    ] {
        let source = Source { path: path.to_owned(), text: text.to_owned() };
        assert!(!restricted_api_violations(&source).is_empty(), "{path}: {text}");
        let tested = Source { path: path.to_owned(), text: format!("#[cfg(test)]\nmod tests {{ {text} }}") };
        assert!(restricted_api_violations(&tested).is_empty(), "{path}: {text}");
    }
    let foreign = Source { path: "base/ring.rs".to_owned(), text: "use memchr::memchr;".to_owned() };
    assert_eq!(external_crate_violations(&foreign), ["base/ring.rs: uses `memchr`"]);
}
