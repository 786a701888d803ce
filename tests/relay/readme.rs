//! Checks `README.md` and every page in `docs/` against the product: examples, links, file names, metric names, cited
//! section numbers and settings tables.
//!
//! The examples need a POSIX shell and `curl`. Without `curl` they are skipped, unless `AEP_INTEROP=require`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::Relay;

const ADDRESS: &str = "http://127.0.0.1:8787";

/// Returns the path and text of the README and of every page in `docs/`.
fn pages() -> BTreeMap<String, String> {
    let names = fs::read_dir(root().join("docs")).unwrap().map(|entry| entry.unwrap().file_name());
    let docs = names.map(|name| format!("docs/{}", name.display())).filter(|path| path.ends_with(".md"));
    docs.chain(["README.md".to_owned()]).map(|path| (path.clone(), page(&path))).collect()
}

/// Returns each command and its expected output from the code blocks that open with `fence`.
fn console_lines(text: &str, fence: &str) -> Vec<(String, String)> {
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

/// Whether there is no `curl`, which is said. Where everything has to run it must be there.
fn lacks_curl() -> bool {
    let is_missing = Command::new("curl").arg("--version").output().is_err();
    if is_missing {
        crate::support::skip("curl", "apt install curl");
    }
    is_missing
}

/// What a shell prints.
fn shell(script: &str) -> String {
    let output = Command::new("sh").args(["-c", script]).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// Runs each page's `console` blocks in order against a new relay with default settings.
#[test]
fn console_examples_print_what_the_pages_show() {
    if lacks_curl() {
        return;
    }
    let mut commands = 0;
    for (path, text) in pages() {
        let mut relay = None;
        for (command, expected) in console_lines(&text, "```console") {
            assert!(command.contains(ADDRESS), "{path}: use a `text` block if this cannot run here: {command}");
            let address = relay.get_or_insert_with(Relay::plain).address();
            let command = command.replace(ADDRESS, &format!("http://{address}"));
            // Response bodies have no final newline.
            assert_eq!(shell(&command).trim_end(), expected.trim_end(), "{path}: {command}");
            commands += 1;
        }
    }
    assert!(commands >= 8, "only {commands} example commands were found");
}

/// Ids and times of the relay's own are others in every run.
fn without_chance(printed: &str) -> String {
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
fn sessions_example_prints_what_the_page_shows() {
    if lacks_curl() {
        return;
    }
    let lines = console_lines(&page("docs/sessions.md"), "```console sessions");
    assert!(lines.len() >= 8, "the sessions example was not found");
    let directory = crate::support::scratch("readme");
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", directory.display());
    });
    // One shell, since later commands use what earlier ones have set. A busy machine may need longer than the reader's.
    let end = "\necho; echo END\n";
    let script: String = lines.iter().flat_map(|(command, _)| [command.as_str(), end]).collect();
    let script = script.replace(ADDRESS, &format!("http://{}", relay.address())).replace("-m 3 ", "-m 8 ");
    let printed = shell(&script);
    for ((command, expected), printed) in lines.iter().zip(printed.split("END\n")) {
        assert_eq!(without_chance(printed), without_chance(expected), "{command}");
    }
    drop(relay);
    fs::remove_dir_all(directory).unwrap();
}

/// Names, secrets and numbers are others in every run.
fn without_numbers(printed: &str) -> String {
    let is_word = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    let mut words: Vec<&str> = printed.trim().split(|c| !is_word(c)).filter(|word| !word.is_empty()).collect();
    words.retain(|word| word.len() < 36 && !word.bytes().all(|byte| byte.is_ascii_digit()));
    words.join(" ")
}

#[test]
fn devices_example_prints_what_the_page_shows() {
    let client = Path::new(env!("CARGO_BIN_EXE_aep-relay")).with_file_name("examples").join("device-client");
    if !client.exists() {
        crate::support::skip("the device-client example", "cargo build --all-features --examples");
        return;
    }
    let lines = console_lines(&page("docs/devices.md"), "```console devices");
    assert!(lines.len() >= 5, "the devices example was not found");
    let directory = crate::support::scratch("readme-devices");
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
    assert_eq!(without_numbers(&shell(&script)), without_numbers(&expected), "{script}");
    drop(relay);
    fs::remove_dir_all(directory).unwrap();
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn page(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

#[test]
fn linked_pages_headings_and_named_files_exist() {
    let mut missing = Vec::new();
    for (path, text) in pages() {
        let broken = links(&text).into_iter().filter(|link| !resolves(&path, link));
        missing.extend(broken.map(|link| format!("{path} links to {link}")));
        // A page such as `docs/sessions-internals.md` may give paths relative to its module, `src/sessions`.
        let module = format!("src/{}", path.split(['/', '-', '.']).nth(1).unwrap());
        let exists = |name: &String| ["", "src", &module].iter().any(|home| root().join(home).join(name).exists());
        let named = named_files(&text).into_iter().filter(|name| !name.starts_with("target/") && !exists(name));
        missing.extend(named.map(|name| format!("{path} names {name}")));
    }
    assert!(missing.is_empty(), "\n{}", missing.join("\n"));
}

#[test]
fn readme_links_to_every_page() {
    let linked = links(&page("README.md"));
    let unlisted: Vec<_> = pages().into_keys().filter(|path| path != "README.md" && !linked.contains(path)).collect();
    assert!(unlisted.is_empty(), "{unlisted:?}");
}

/// Checks that a link on the page `from` leads to an existing file and, if it has an anchor, to a heading in that file.
fn resolves(from: &str, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let from = root().join(from);
    let target = if file.is_empty() { from } else { from.with_file_name(file) };
    target.exists() && (anchor.is_empty() || anchors(&fs::read_to_string(target).unwrap()).contains(anchor))
}

/// Returns the lines outside code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").step_by(2).flat_map(str::lines)
}

/// Returns the anchors that GitHub generates for a page's headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = prose(text).filter_map(|line| line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' '));
    let is_punctuation = |c: char| !c.is_alphanumeric() && !" -_".contains(c);
    headings.map(|heading| heading.to_lowercase().replace(is_punctuation, "").replace(' ', "-")).collect()
}

/// Returns the targets of a page's links within the repository.
fn links(text: &str) -> Vec<String> {
    let targets = prose(text).flat_map(|line| line.split("](").skip(1)).filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains("://")).map(str::to_owned).collect()
}

/// Sources and folders that stand in backticks, such as `engine/mod.rs` or `tests/fuzz/`.
fn named_files(text: &str) -> Vec<String> {
    let quoted = text.lines().flat_map(|line| line.split('`').skip(1).step_by(2));
    let plain = |name: &&str| {
        !name.starts_with(['/', '.']) && name.chars().all(|c| c.is_ascii_lowercase() || "_/.-".contains(c))
    };
    let files = quoted.filter(plain).filter(|name| name.ends_with(".rs") || name.ends_with('/'));
    files.map(str::to_owned).collect()
}

#[test]
fn a_link_or_name_is_seen() {
    let text = "See [a](b/c.md#d), [e](https://f) and [g](#h); `i/j.rs` and `k/`, not `l` nor `/`.";
    assert_eq!(links(text), ["b/c.md#d", "#h"]);
    assert_eq!(named_files(text), ["i/j.rs", "k/"]);
}

#[test]
fn links_to_missing_files_or_headings_do_not_resolve() {
    let text = "## 3. Ingest, fan-out\n```sh\n# a comment\n```\n### `GET /stream`";
    assert_eq!(Vec::from_iter(anchors(text)), ["3-ingest-fan-out", "get-stream"]);
    for (link, expected) in [("#logs", true), ("../README.md#limits", true), ("#limits", false), ("absent.md", false)] {
        assert_eq!(resolves("docs/monitoring.md", link), expected, "{link}");
    }
}

/// Returns the words of `text` that begin with `prefix`. A word consists of letters, digits, `_` and `-`.
fn words<'a>(text: &'a str, prefix: &str) -> BTreeSet<&'a str> {
    let all = text.split(|c: char| !c.is_ascii_alphanumeric() && !"_-".contains(c));
    all.filter(|word| word.len() > prefix.len() && word.starts_with(prefix)).collect()
}

#[test]
fn documented_metrics_are_served() {
    let relay = Relay::plain();
    let response = relay.request("GET", "/metrics", &[], b"");
    let exposition = response.text().to_owned();
    let served = words(&exposition, "aep_relay_");
    for (path, text) in pages() {
        let unknown = &words(&text, "aep_relay_") - &served;
        assert!(unknown.is_empty(), "{path}: {unknown:?}");
    }
}

#[test]
fn every_section_that_the_sources_cite_is_in_the_contract() {
    let contract = page("docs/protocol-activity.md");
    let sections: Vec<&str> = contract.lines().filter_map(section).collect();
    assert!(sections.contains(&"6.7"), "{sections:?}");
    let mut files = Vec::new();
    sources(&root().join("src"), &mut files);
    let mut missing = Vec::new();
    for file in files {
        let text = fs::read_to_string(&file).unwrap();
        let of_codecs = file.strip_prefix(root().join("src")).unwrap().starts_with("wire");
        let cited = cited_sections(&text, of_codecs).into_iter().filter(|cited| !sections.contains(&cited.as_str()));
        missing.extend(cited.map(|cited| format!("{}: §{cited}", file.display())));
    }
    assert!(missing.is_empty(), "\n{}", missing.join("\n"));
}

/// The number of a heading: `## 4. HTTP` → `4`, `### 6.1 Hello` → `6.1`.
fn section(line: &str) -> Option<&str> {
    let number = line.strip_prefix('#')?.trim_start_matches('#').trim_start().split(' ').next()?.trim_end_matches('.');
    number.starts_with(|c: char| c.is_ascii_digit()).then_some(number)
}

/// Sections of the contract that a source cites. Those behind the name of another document are of that one; and of a
/// codec, whose documents are RFCs, only those that are said to be the contract's count.
fn cited_sections(text: &str, of_codecs: bool) -> Vec<String> {
    let text = text.lines().map(|line| line.trim_start().trim_start_matches(['/', '!'])).collect::<Vec<_>>().join(" ");
    let mut cited = Vec::new();
    for (at, sign) in text.match_indices('§') {
        // As far as the sentence or bracket goes.
        let before = &text[..at];
        let begins =
            [before.rfind('(').map(|at| at + 1), before.rfind(". ").map(|at| at + 2)].into_iter().flatten().max();
        let before = &before[begins.unwrap_or(0)..];
        let last = |word: &str| before.rfind(word);
        let foreign = last("RFC ").max(last("WHATWG"));
        let ours = last("contract");
        if foreign > ours || (of_codecs && ours.is_none()) {
            continue;
        }
        let number: String = text[at + sign.len()..].chars().take_while(|c| c.is_ascii_digit() || *c == '.').collect();
        cited.push(number.trim_end_matches('.').to_owned());
    }
    cited
}

fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
}

#[test]
fn a_cited_section_is_seen() {
    let text = "//! Frames (contract §6.1, §7; RFC 6455 §5.5).\n/// As §4 says.\n// RFC 9112 §2.2, contract §3.";
    assert_eq!(cited_sections(text, false), ["6.1", "7", "4", "3"]);
    assert_eq!(cited_sections(text, true), ["6.1", "7", "3"]);
    assert_eq!(["## 4. HTTP", "### 6.1 Hello", "## Choices", "4."].map(section), [Some("4"), Some("6.1"), None, None]);
}

#[test]
fn settings_tables_match_the_help() {
    let help = Command::new(env!("CARGO_BIN_EXE_aep-relay")).arg("--help").output().unwrap();
    let help = String::from_utf8(help.stdout).unwrap();
    let variables = words(&help, "AEP_");
    // Only lines that define an option count. The examples also use the flags of subcommands.
    let definitions = help.lines().map(str::trim_start).filter(|line| line.starts_with('-'));
    let flags: BTreeSet<&str> = definitions.flat_map(|line| words(line, "--")).collect();
    let mut undocumented = &flags - &BTreeSet::from(["--help", "--version"]);
    let mut rows = BTreeMap::new();
    let mut problems = Vec::new();
    let pages = pages();
    // The CLI page describes the options of subcommands, which are not server settings.
    for (path, text) in pages.iter().filter(|(path, _)| *path != "docs/cli.md") {
        for [variable, flag, default] in text.lines().filter_map(setting) {
            if !variables.contains(variable) || (flag.starts_with("--") && !flags.contains(flag)) {
                problems.push(format!("{path}: {variable} ({flag}) is not in --help"));
            }
            if rows.insert(variable, [flag, default]).is_some_and(|earlier| earlier != [flag, default]) {
                problems.push(format!("{path}: {variable} has a different flag or default in another table"));
            }
            undocumented.remove(flag);
        }
    }
    problems.extend(undocumented.iter().map(|flag| format!("{flag} is in no settings table")));
    assert!(rows.len() > 25, "the settings tables were not found");
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

/// Parses a row of a settings table into its variable, flag and default.
fn setting(line: &str) -> Option<[&str; 3]> {
    let cells: Vec<&str> = line.split('|').map(|cell| cell.trim().trim_matches('`')).collect();
    let ["", variable, flag, default, _meaning, .., ""] = cells[..] else { return None };
    variable.starts_with("AEP_").then_some([variable, flag, default])
}
