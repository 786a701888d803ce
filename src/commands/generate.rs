//! `aep-relay generate`: writes deployment files (`src/deploy/`), an example configuration, man pages or completions.
//!
//! It never overwrites a file, because an operator may have edited it.

use std::collections::BTreeSet;
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::Path;

use clap::Command;
use clap_mangen::Man;

use crate::cli::{GenerateCommand, GeneratedFilesKind, documented_command};
use crate::ops::cells::CellMap;
use crate::ops::config::example_file;

const HAPROXY: &str = include_str!("../deploy/haproxy.cfg");
/// The lines that a cell with several relays adds to its two backends.
const HAPROXY_CLUSTER: &str = include_str!("../deploy/haproxy-cluster.cfg");
/// The name suffix and the options of each `server` line for a relay with a host name. `haproxy-resolvers.cfg` explains
/// why there are two.
const SERVERS_FOR_NAME: &[(&str, &str)] = &[
    ("", " init-addr libc,none"),
    ("_dns", " backup init-addr none resolvers aep_dns resolve-prefer ipv4 resolve-opts allow-dup-ip"),
];

/// A file's name and content.
type GeneratedFile = (String, Vec<u8>);

/// Prints the files, or writes them to the output directory and prints their paths.
pub(super) fn run(command: &GenerateCommand, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    let files = generate_files(&command.kind)?;
    let Some(directory) = &command.output else {
        for (_, content) in files {
            out.write_all(&content)?;
        }
        return Ok(out.flush()?);
    };

    // Check first, so that a refusal does not leave a mix of old and new files.
    if let Some(path) = files.iter().map(|(name, _)| directory.join(name)).find(|path| path.exists()) {
        let path = path.display();
        return Err(format!("{path} already exists; remove it or choose another --output directory").into());
    }

    let failure = |path: &Path, error: io::Error| {
        format!("cannot create {}: {error}; choose a writable --output directory", path.display())
    };
    fs::create_dir_all(directory).map_err(|error| failure(directory, error))?;

    for (name, content) in files {
        let path = directory.join(name);
        let written = File::create_new(&path).and_then(|mut file| file.write_all(&content));
        written.map_err(|error| failure(&path, error))?;
        writeln!(out, "{}", path.display())?;
    }
    Ok(())
}

/// Returns the files of one kind.
fn generate_files(kind: &GeneratedFilesKind) -> Result<Vec<GeneratedFile>, Box<dyn Error>> {
    let kept = |name: &str, content: &str| (name.to_owned(), content.as_bytes().to_vec());
    Ok(match kind {
        GeneratedFilesKind::Systemd => vec![
            kept("aep-relay.service", include_str!("../deploy/aep-relay.service")),
            kept("aep-relay.socket", include_str!("../deploy/aep-relay.socket")),
            kept("aep-relay-admin.socket", include_str!("../deploy/aep-relay-admin.socket")),
        ],
        GeneratedFilesKind::Grafana => vec![kept("grafana.json", include_str!("../deploy/grafana.json"))],
        GeneratedFilesKind::Alerts => vec![kept("alerts.yaml", include_str!("../deploy/alerts.yaml"))],
        GeneratedFilesKind::Nginx => vec![kept("nginx.conf", include_str!("../deploy/nginx.conf"))],
        GeneratedFilesKind::Haproxy { map: None, .. } => vec![kept("haproxy.cfg", HAPROXY)],
        GeneratedFilesKind::Haproxy { map: Some(map), cells, admin_port } => {
            check_cells(map, cells)?;
            vec![kept("haproxy.cfg", &haproxy_for_cells(map, cells, *admin_port))]
        }
        GeneratedFilesKind::Container => vec![kept("Containerfile", include_str!("../deploy/Containerfile"))],
        GeneratedFilesKind::Kubernetes { cluster: false } => {
            vec![kept("kubernetes.yaml", include_str!("../deploy/kubernetes.yaml"))]
        }
        GeneratedFilesKind::Kubernetes { cluster: true } => {
            vec![kept("kubernetes-cluster.yaml", include_str!("../deploy/kubernetes-cluster.yaml"))]
        }
        GeneratedFilesKind::Config => vec![kept("config.toml", &example_file())],
        GeneratedFilesKind::Man => {
            let mut command = documented_command();
            command.build();
            let source = format!("{} {}", command.get_name(), command.get_version().unwrap_or_default());
            let mut pages = Vec::new();
            add_man_pages(command, &source, &mut pages)?;
            pages
        }
        GeneratedFilesKind::Completions { shell } => {
            let mut command = documented_command();
            let name = command.get_name().to_owned();
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut command, &name, &mut script);
            vec![(clap_complete::Generator::file_name(shell, &name), script)]
        }
    })
}

/// Checks that the cell map is valid, that each of its cells has relays, and that no cell is given twice.
fn check_cells(path: &str, cells: &[(String, Vec<String>)]) -> Result<(), String> {
    let file = fs::read(path).map_err(|error| format!("cannot read the cell map {path}: {error}"))?;
    let map = CellMap::parse(&file).map_err(|cause| format!("the cell map {path} is invalid: {cause}"))?;

    let mut given = BTreeSet::new();
    if let Some((name, _)) = cells.iter().find(|(name, _)| !given.insert(name.as_str())) {
        return Err(format!("--relays names the cell {name} twice; list its relays once, separated by commas"));
    }
    match map.cell_names().difference(&given).next() {
        None => Ok(()),
        Some(name) => Err(format!(
            "the cell map {path} names the cell {name}, which has no relays; correct the map or add \
             --relays {name}=HOST:PORT (--relays names {}, and case matters)",
            Vec::from_iter(given.iter().copied()).join(", ")
        )),
    }
}

/// Returns HAProxy's configuration for cells: a listener that routes by the map, and the backends of each cell.
/// It takes the parts that it shares from the configuration for one relay.
fn haproxy_for_cells(map: &str, cells: &[(String, Vec<String>)], admin_port: u16) -> String {
    let rules = haproxy_part("http/1.1\n", "    default_backend").replace("%ts", "%ts %b/%s %[var(txn.logged_key)]");
    let mut config = include_str!("../deploy/haproxy-cells.cfg")
        .replace("SHARED_START\n", haproxy_part("`server` lines.\n", "    log global"))
        .replace("SHARED_RULES\n", &rules)
        .replace("CELL_MAP", map);

    if cells.iter().flat_map(|(_, relays)| relays).any(|relay| has_host_name(relay)) {
        config += include_str!("../deploy/haproxy-resolvers.cfg");
    }
    config.extend(cells.iter().map(|(name, relays)| cell_backends(name, relays, admin_port)));
    config
}

/// Returns a cell's two backends. The second serves event streams, and follows the health checks of the first.
fn cell_backends(cell: &str, relays: &[String], admin_port: u16) -> String {
    let mut main = format!("\nbackend aep_cell_{cell}\n{}", haproxy_part("\nbackend aep_relay\n", "    server "));
    let mut streams =
        format!("\nbackend aep_streams_{cell}\n{}", haproxy_part("\nbackend aep_streams\n", "    server "));

    let is_cluster = relays.len() > 1;
    if is_cluster {
        let (for_main, for_streams) =
            HAPROXY_CLUSTER.split_once("\nbackend STREAMS\n").expect("haproxy-cluster.cfg has this line");
        main += &for_main.replace("ADMIN_PORT", &admin_port.to_string());
        streams += for_streams;
        if relays.iter().any(|relay| has_host_name(relay)) {
            main += "    option allbackups\n";
            streams += "    option allbackups\n";
        }
    }

    for (number, relay) in (1..).zip(relays) {
        let servers = if has_host_name(relay) { SERVERS_FOR_NAME } else { &[("", "")] };
        for (suffix, options) in servers {
            let name = format!("relay{number}{suffix}");
            let track = if is_cluster { format!(" track aep_cell_{cell}/{name}") } else { String::new() };
            main += &format!("    server {name} {relay}{options}\n");
            streams += &format!("    server {name} {relay}{options}{track}\n");
        }
    }
    main + &streams
}

/// Returns the text between two markers in the configuration for one relay.
fn haproxy_part(before: &str, after: &str) -> &'static str {
    let part = HAPROXY.split_once(before).and_then(|(_, rest)| rest.split_once(after));
    part.expect("haproxy.cfg has these lines").0
}

/// Returns whether the host of `HOST:PORT` is a name, and not an IP address.
fn has_host_name(relay: &str) -> bool {
    relay.rsplit_once(':').is_some_and(|(host, _)| host.trim_matches(['[', ']']).parse::<IpAddr>().is_err())
}

/// Adds the man pages of `command` and its subcommands.
fn add_man_pages(command: Command, source: &str, pages: &mut Vec<GeneratedFile>) -> io::Result<()> {
    let below: Vec<Command> = command.get_subcommands().cloned().collect();
    let is_first = pages.is_empty();
    let page = Man::new(command).source(source);
    let mut text = Vec::new();
    if is_first {
        page.render_title(&mut text)?;
        page.render_name_section(&mut text)?;
        // The generated synopsis would list every flag.
        text.write_all(b".SH SYNOPSIS\n\\fBaep\\-relay\\fR [\\fISETTINGS\\fR] [\\fICOMMAND\\fR]\n")?;
        page.render_options_section(&mut text)?;
        page.render_subcommands_section(&mut text)?;
        page.render_extra_section(&mut text)?;
    } else {
        page.render(&mut text)?;
    }
    pages.push((page.get_filename(), text));
    below.into_iter().try_for_each(|command| add_man_pages(command, source, pages))
}
