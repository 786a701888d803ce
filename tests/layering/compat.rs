//! Checks that only other programs depend on the `compat` modules. Tests may use them.
//!
//! The check knows no types. It misses a call of a function whose name a live function has too, unless the call names
//! the type, as in `Type::name`.

use std::collections::{BTreeSet, HashSet};

use crate::private_fields::parse_impl_header;
use crate::source_scanner::{Source, assert_no_violations, outside_sources, relay_sources};

/// The items of `compat` modules that live code may use, and the files that may use them.
const BRIDGES: &[(&str, &[&str])] = &[
    // The encoding and decoding of values that a released enum has no variant for.
    ("compat::Notice", &["relay/mail/mod.rs"]),
    ("compat::CarriedNotice", &["devices/update_queue/mod.rs"]),
    ("Notice", &["relay/mail_dispatch/"]),
    ("as_notice", &["sessions/mail/mod.rs", "devices/mail.rs", "devices/mod.rs"]),
    ("take_notice", &["sessions/mail/mail_decoding.rs"]),
    ("from_deleted_device", &["store/accounts/worker/mod.rs"]),
    ("deleted_device", &["devices/api/mod.rs"]),
    ("sorted_by_input", &["admin/list_collector.rs"]),
    ("is_sorted_by_input", &["admin/list_collector.rs", "gateway/admin_queries.rs"]),
    ("for_busiest_sessions", &["admin/list_collector.rs"]),
    ("as_busiest_sessions", &["gateway/admin_queries.rs"]),
    // The conversion of the subcommand to and from the released field `Config::command`.
    ("compat::released_command", &["ops/config/mod.rs"]),
    ("CliCommand", &["ops/config/mod.rs"]),
    ("subcommand", &["ops/config/", "commands/mod.rs", "coding_agents/setup/", "server/"]),
    // The released members of traits, which must be in the trait's own block.
    ("compat::unused_methods", &["protocol/"]),
    ("compat::unused_service_methods", &["engine/service/mod.rs"]),
    ("compat::unused_post_methods", &["engine/service/mod.rs"]),
    ("compat::released_routing", &["sessions/mod.rs", "devices/mod.rs"]),
    ("compat::endpoints", &["sessions/mod.rs", "devices/mod.rs"]),
    ("SessionEndpoint", &["sessions/mod.rs"]),
    ("DeviceEndpoint", &["devices/mod.rs"]),
];

/// Released members of live types, which only `compat` modules may name.
const RELEASED_MEMBERS: &[&str] = &["RelayMail::Cluster", "config.command"];

/// The names of methods in `compat` modules that other crates' methods have too.
const FOREIGN_METHODS: &[&str] = &["done", "draw", "present"];
/// Test support that is not in a file for tests.
const SIMULATED_ACCOUNTS: &str = "store/accounts/worker/simulated.rs";

/// The names that the relay's sources define.
#[derive(Default)]
struct Definitions {
    /// The methods and constants in `compat` modules, each after the name of its type.
    compat_members: BTreeSet<(String, String)>,
    /// The types, functions and aliases in `compat` modules, each after its top-level module.
    compat_items: BTreeSet<(String, String)>,
    /// The types that `compat` modules define.
    compat_types: BTreeSet<String>,
    /// The types, functions and modules in live code, each after its top-level module.
    live_items: BTreeSet<(String, String)>,
    /// The same without their modules.
    live_names: BTreeSet<String>,
}

impl Definitions {
    fn collect(sources: &[Source]) -> Self {
        let mut definitions = Self::default();
        for source in sources {
            if source.is_compat() { definitions.add_compat(source) } else { definitions.add_live(source) }
        }
        definitions
    }

    fn add_live(&mut self, source: &Source) {
        for line in source.production_code().lines() {
            if let Some(name) = word_after(line, &["fn", "struct", "enum", "trait", "type", "mod"]) {
                self.live_names.insert(name.to_owned());
                self.live_items.insert((source.top_level_module().to_owned(), name.to_owned()));
            }
        }
    }

    fn add_compat(&mut self, source: &Source) {
        let mut owner = None;
        for line in source.production_code().lines() {
            if !line.starts_with(' ') && !line.is_empty() {
                owner = line.starts_with("impl").then(|| parse_impl_header(line).0);
            }

            let name =
                word_after(line, &["fn"]).or_else(|| word_after(line, &["as", "struct", "enum", "trait", "const"]));
            let Some(name) = name.filter(|_| line.trim_start().starts_with("pub")) else { continue };
            if word_after(line, &["struct", "enum", "trait"]) == Some(name) {
                self.compat_types.insert(name.to_owned());
            }
            match &owner {
                Some(owner) => self.compat_members.insert((owner.clone(), name.to_owned())),
                None => self.compat_items.insert((source.top_level_module().to_owned(), name.to_owned())),
            };
        }
    }

    /// Returns the items of `compat` modules that a live file uses, except in re-exports.
    fn find_compat_uses(&self, source: &Source) -> BTreeSet<String> {
        let code = without_reexports(&source.production_code()).replace("simdutf8::compat", "");
        let mut uses = BTreeSet::new();

        for rest in code.split("compat::").skip(1) {
            uses.insert(format!("compat::{}", words(rest).next().unwrap_or_default()));
        }

        uses.extend(RELEASED_MEMBERS.iter().filter(|name| mentions_whole(&code, name)).map(|&name| name.to_owned()));

        let mentioned: HashSet<&str> = words(&code).collect();
        uses.extend(self.compat_types.iter().filter(|name| mentioned.contains(name.as_str())).cloned());

        for (owner, name) in self.compat_members.iter().filter(|(_, name)| mentioned.contains(name.as_str())) {
            let is_shared = FOREIGN_METHODS.contains(&name.as_str()) || self.live_names.contains(name);
            let is_called = !is_shared && code.contains(&format!(".{name}("));
            if is_called || (mentioned.contains(owner.as_str()) && mentions_whole(&code, &format!("{owner}::{name}"))) {
                uses.insert(name.clone());
            }
        }

        let is_suspect =
            |item: &&(String, String)| mentioned.contains(item.1.as_str()) && !self.live_items.contains(item);
        let imports = Source { path: source.path.clone(), text: code.clone() }.referenced_crate_paths();
        for (module, name) in self.compat_items.iter().filter(is_suspect) {
            let mut in_module = imports.iter().filter(|path| path.split("::").next() == Some(module));
            if in_module.any(|path| reaches_item(path, name, &code)) {
                uses.insert(name.clone());
            }
        }
        uses
    }
}

fn is_word_character(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|character| !is_word_character(character)).filter(|word| !word.is_empty())
}

/// Returns the word after the first of the `keywords` in a line.
fn word_after<'a>(line: &'a str, keywords: &[&str]) -> Option<&'a str> {
    words(line).skip_while(|word| !keywords.contains(word)).nth(1)
}

/// Returns whether `code` contains `path`, and not only a longer name.
fn mentions_whole(code: &str, path: &str) -> bool {
    code.match_indices(path).any(|(at, _)| {
        !code[..at].ends_with(is_word_character) && !code[at + path.len()..].starts_with(is_word_character)
    })
}

/// Returns whether an imported path names an item, or names a module through which `code` reaches it.
fn reaches_item(path: &str, item: &str, code: &str) -> bool {
    for segment in path.split("::").skip(1) {
        if segment == item {
            return true;
        }
        // A name after a type is one of its variants or members.
        if segment.starts_with(char::is_uppercase) {
            return false;
        }
    }
    mentions_whole(code, &format!("{}::{item}", path.rsplit("::").next().unwrap()))
}

fn without_reexports(code: &str) -> String {
    let statements = code.split_inclusive(';');
    statements.filter(|statement| !statement.lines().any(|line| line.starts_with("pub use "))).collect()
}

fn is_bridge(item: &str, source: &Source) -> bool {
    BRIDGES.iter().any(|(name, files)| *name == item && files.iter().any(|file| source.path.starts_with(file)))
}

#[test]
fn live_code_benchmarks_and_fuzz_targets_use_only_the_listed_compat_items() {
    let sources = relay_sources();
    let definitions = Definitions::collect(&sources);
    let live = sources
        .into_iter()
        .filter(|source| !source.is_compat() && source.path != SIMULATED_ACCOUNTS)
        .chain(outside_sources());

    let mut unused_bridges: BTreeSet<&str> = BRIDGES.iter().map(|(name, _)| *name).collect();
    let mut violations = Vec::new();
    for source in live {
        for item in definitions.find_compat_uses(&source) {
            unused_bridges.remove(item.as_str());
            if !is_bridge(&item, &source) {
                violations.push(format!("{}: uses `{item}`, which is only for released callers", source.path));
            }
        }
    }

    violations.extend(unused_bridges.iter().map(|name| format!("`{name}` is listed, but not used")));
    assert_no_violations(violations.into_iter());
}

#[test]
fn imports_calls_and_released_members_are_detected() {
    let definitions = Definitions::collect(&relay_sources());

    for (text, expected) in [
        ("use crate::relay::compat::buffer::*;", Some("compat::buffer")),
        ("use crate::relay::buffer::{Marks, ReplayCursor};", Some("ReplayCursor")),
        ("use super::buffer::Stored;", Some("Stored")),
        ("use crate::ops::vitals::RelayHealth;", Some("vitals")),
        ("use crate::sessions::recovery;\nfn f() { recovery::recover() }", Some("recover")),
        ("fn f() { shared.oldest_elsewhere(core) }", Some("oldest_elsewhere")),
        ("fn f() { StatusClass::of(200) }", Some("of")),
        ("use api::DeviceEndpoint;", Some("DeviceEndpoint")),
        ("fn f() { RelayMail::Cluster(notice) }", Some("RelayMail::Cluster")),
        ("pub use crate::relay::compat::buffer::*;", None),
        ("use crate::sessions::mail::SessionMail::Attach;", None),
        ("#[cfg(test)]\nmod tests {\n    use crate::relay::buffer::ReplayCursor;\n}", None),
    ] {
        let source = Source { path: "relay/live.rs".to_owned(), text: text.to_owned() };
        assert_eq!(Vec::from_iter(definitions.find_compat_uses(&source)), Vec::from_iter(expected), "{text}");
    }
}
