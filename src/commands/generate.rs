//! `aep-relay generate`: writes deployment files (`src/deploy/`), an example configuration, man pages or completions.
//!
//! It never overwrites a file, because an operator may have edited it.

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use clap::Command;
use clap_mangen::Man;

use crate::cli::{GenerateCommand, GeneratedFilesKind, documented_command};
use crate::ops::config::example_file;

const HAPROXY: &str = include_str!("../deploy/haproxy.cfg");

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

/// Returns each file's name and content.
fn generate_files(kind: &GeneratedFilesKind) -> io::Result<Vec<(String, Vec<u8>)>> {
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

/// Returns HAProxy's configuration for cells: a frontend that routes by the map, and a backend for each cell.
/// It takes the parts that it shares from the configuration for one relay.
fn haproxy_for_cells(map: &str, cells: &[(String, Vec<String>)], admin_port: u16) -> String {
    let between = |before: &str, after: &str| {
        let part = HAPROXY.split_once(before).and_then(|(_, rest)| rest.split_once(after));
        part.expect("haproxy.cfg has these lines").0
    };
    let rules = between("http/1.1\n", "    default_backend").replace("%ts", "%ts %b/%s %[var(txn.logged_key)]");
    let mut config = include_str!("../deploy/haproxy-cells.cfg")
        .replace("SHARED_START\n", between(">>/etc/haproxy/haproxy.cfg\n", "    log global"))
        .replace("SHARED_RULES\n", &rules)
        .replace("CELL_MAP", map);

    for (name, relays) in cells {
        config += &format!("\nbackend aep_cell_{name}\n{}", between("\nbackend aep_relay\n", "    server "));
        if relays.len() > 1 {
            config += "    # Use the cluster's ready relays in turn, and try another if one cannot be reached.\n";
            config += "    balance roundrobin\n    option redispatch 1\n    option httpchk GET /readyz\n";
            config += "    timeout check 5s\n";
            config += &format!("    default-server check port {admin_port} inter 1s fall 3 rise 1\n");
        }
        config.extend((1..).zip(relays).map(|(number, relay)| format!("    server relay{number} {relay}\n")));
    }
    config
}

/// Adds the man pages of `command` and its subcommands.
fn add_man_pages(command: Command, source: &str, pages: &mut Vec<(String, Vec<u8>)>) -> io::Result<()> {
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
