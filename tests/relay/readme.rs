//! Checks `README.md` and every page in `docs/` against the product: examples, and the names of metrics and
//! settings.
//!
//! The examples need a POSIX shell and `curl`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::support::{Relay, require};

const ADDRESS: &str = "http://127.0.0.1:8787";

/// Returns the path and text of the README and of every page under `docs/`.
pub fn manual_pages() -> BTreeMap<String, String> {
    let docs = files_under("docs").into_iter().filter(|path| path.ends_with(".md"));
    docs.chain(["README.md".to_owned()]).map(|path| (path.clone(), read_page(&path))).collect()
}

/// Returns the paths of the files in a folder and its subfolders, without build output and installed packages.
pub fn files_under(folder: &str) -> Vec<String> {
    let names = fs::read_dir(repository_root().join(folder)).unwrap().map(|entry| entry.unwrap().file_name());
    let paths = names
        .filter(|name| name != "target" && name != "node_modules")
        .map(|name| format!("{folder}/{}", name.display()));
    paths
        .flat_map(|path| if repository_root().join(&path).is_dir() { files_under(&path) } else { vec![path] })
        .collect()
}

/// Returns each command and its expected output from the code blocks that open with `fence`.
fn commands_and_expected_output(text: &str, fence: &str) -> Vec<(String, String)> {
    let mut found: Vec<(String, String)> = Vec::new();
    let mut inside = false;
    for line in text.lines() {
        match (inside, line) {
            (false, line) if line == fence => inside = true,
            (true, "```") => inside = false,
            (true, _) => match (line.strip_prefix("$ "), found.last_mut()) {
                (Some(command), _) => found.push((command.to_owned(), String::new())),
                (None, Some((_, output))) => {
                    output.push_str(line);
                    output.push('\n');
                }
                (None, None) => panic!("output before any command: {line}"),
            },
            (false, _) => {}
        }
    }
    found
}

/// Runs a shell script and returns its stdout.
fn run_shell(script: &str) -> String {
    let output = Command::new("sh").args(["-c", script]).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// Runs each page's `console` blocks in order against a new relay with default settings.
#[test]
#[ignore = "needs other programs"]
fn console_examples_print_what_the_pages_show() {
    require::program_path("curl");
    let mut commands = 0;
    for (path, text) in manual_pages() {
        let mut relay = None;
        for (command, expected) in commands_and_expected_output(&text, "```console") {
            assert!(command.contains(ADDRESS), "{path}: use a `text` block if this cannot run here: {command}");
            let address = relay.get_or_insert_with(Relay::start_default).address();
            let command = command.replace(ADDRESS, &format!("http://{address}"));
            // Response bodies have no final newline.
            assert_eq!(run_shell(&command).trim_end(), expected.trim_end(), "{path}: {command}");
            commands += 1;
        }
    }
    assert!(commands >= 8, "only {commands} example commands were found");
}

/// Replaces generated ids and times, which differ between runs.
fn mask_ids_and_times(printed: &str) -> String {
    let is_time = |word: &str| word.len() == 24 && word.starts_with("20") && word.ends_with('Z');
    let known = |word| match word {
        word if is_time(word) => "TIME",
        word if word.starts_with("dl_") => "DEAD LETTER",
        word if word.starts_with("sub_") => "SUBSCRIPTION",
        word => word,
    };
    printed.trim().split('"').map(known).collect::<Vec<_>>().join("\"")
}

#[test]
#[ignore = "needs other programs"]
fn sessions_example_prints_what_the_page_shows() {
    require::program_path("curl");
    let lines = commands_and_expected_output(&read_page("docs/guide/work-queues.md"), "```console sessions");
    assert!(lines.len() >= 8, "the sessions example was not found");
    let directory = crate::support::scratch_path("readme");
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", directory.display());
    });
    // Use one shell, because later commands need earlier variables. Extend `curl`'s timeout for busy machines.
    let end = "\necho; echo END\n";
    let script: String = lines.iter().flat_map(|(command, _)| [command.as_str(), end]).collect();
    let script = script.replace(ADDRESS, &format!("http://{}", relay.address())).replace("-m 3 ", "-m 8 ");
    let printed = run_shell(&script);
    for ((command, expected), printed) in lines.iter().zip(printed.split("END\n")) {
        assert_eq!(mask_ids_and_times(printed), mask_ids_and_times(expected), "{command}");
    }
    drop(relay);
    fs::remove_dir_all(directory).unwrap();
}

/// Removes generated ids, secrets and numbers, which differ between runs.
fn mask_names_and_numbers(printed: &str) -> String {
    let is_word = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    let mut words: Vec<&str> = printed.trim().split(|c| !is_word(c)).filter(|word| !word.is_empty()).collect();
    words.retain(|word| word.len() < 36 && !word.bytes().all(|byte| byte.is_ascii_digit()));
    words.join(" ")
}

#[test]
#[ignore = "needs other programs"]
fn devices_example_prints_what_the_page_shows() {
    let client = Path::new(env!("CARGO_BIN_EXE_aep-relay")).with_file_name("examples").join("device-client");
    require::unwrap_or_panic_with_remedy(
        "the device-client example",
        "cargo build --examples",
        client.exists().then_some(()),
    );
    let lines = commands_and_expected_output(&read_page("docs/guide/devices.md"), "```console devices");
    assert!(lines.len() >= 5, "the devices example was not found");
    let directory = crate::support::scratch_path("readme-devices");
    let relay = Relay::start(|options| {
        options.env("AEP_DEVICES", "on").env("AEP_DATA_DIR", directory.display());
    });
    let url = format!("--url ws://{} --token", relay.address());
    let script: String = lines.iter().map(|(command, _)| format!("{command}\n")).collect();
    let script = script
        .replace("./devices", directory.to_str().unwrap())
        .replace("target/release/aep-relay", env!("CARGO_BIN_EXE_aep-relay"))
        .replace("'cargo run -q --example device-client --'", client.to_str().unwrap())
        .replace("desktop.log", directory.join("desktop.log").to_str().unwrap())
        .replace("--token", &url);
    let expected: String = lines.iter().map(|(_, output)| output.as_str()).collect();
    assert_eq!(mask_names_and_numbers(&run_shell(&script)), mask_names_and_numbers(&expected), "{script}");
    drop(relay);
    fs::remove_dir_all(directory).unwrap();
}

pub fn repository_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

pub fn read_page(path: &str) -> String {
    fs::read_to_string(repository_root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the words of `text` that begin with `prefix`. A word consists of letters, digits, `_` and `-`.
fn words_with_prefix<'a>(text: &'a str, prefix: &str) -> BTreeSet<&'a str> {
    let all = text.split(|c: char| !c.is_ascii_alphanumeric() && !"_-".contains(c));
    all.filter(|word| word.len() > prefix.len() && word.starts_with(prefix)).collect()
}

#[test]
fn documented_metrics_are_served() {
    let relay = Relay::start_default();
    let response = relay.request("GET", "/metrics", &[], b"");
    let exposition = response.text().to_owned();
    let served = words_with_prefix(&exposition, "aep_relay_");
    let removed = BTreeSet::from(["aep_relay_bytes_in_total", "aep_relay_bytes_out_total"]);
    assert!(served.is_disjoint(&removed));
    for (path, text) in manual_pages() {
        let mut unknown = &words_with_prefix(&text, "aep_relay_") - &served;
        unknown.retain(|name| path != "docs/changelog.md" || !removed.contains(name));
        assert!(unknown.is_empty(), "{path}: {unknown:?}");
    }
}

#[test]
fn every_setting_that_a_page_names_exists() {
    // The names of server settings are derived from their flags, so only the generated page has them all.
    let generated = ["docs/reference/settings.md".to_owned()];
    let known = ["src", "perf", "tests", ".ci", "docs/examples"].into_iter().flat_map(files_under).chain(generated);
    let sources: String = known.filter_map(|path| fs::read_to_string(repository_root().join(path)).ok()).collect();
    let variables = words_with_prefix(&sources, "AEP_");
    for (path, text) in manual_pages() {
        let unknown = words_with_prefix(&text, "AEP_")
            .into_iter()
            .filter(|name| !name.ends_with('_') && !variables.contains(name));
        assert_eq!(Vec::from_iter(unknown), [""; 0], "{path}");
    }
}
