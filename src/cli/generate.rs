//! The arguments of `aep-relay generate`.

use std::path::{self, PathBuf};

use clap::{Args, Subcommand};
use clap_complete::Shell;

use crate::ops::cells::is_cell_name;

#[derive(Debug, Clone, Args)]
#[command(arg_required_else_help = false, disable_help_subcommand = true)]
#[command(after_help = help("systemd --output /etc/systemd/system"))]
pub(crate) struct GenerateCommand {
    /// Write the files to this directory, creating it if necessary
    #[arg(long, value_name = "DIR", global = true, display_order = 0)]
    pub(crate) output: Option<PathBuf>,
    #[command(subcommand)]
    pub(crate) kind: GeneratedFilesKind,
}

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum GeneratedFilesKind {
    /// Generate the systemd service and socket units
    #[command(after_help = help("systemd --output /etc/systemd/system"))]
    Systemd,
    /// Generate a Grafana dashboard
    #[command(after_help = help("grafana > aep-relay-dashboard.json"))]
    Grafana,
    /// Generate Prometheus alerting rules
    #[command(after_help = help("alerts > /etc/prometheus/aep-relay.yaml"))]
    Alerts,
    /// Generate an nginx reverse proxy configuration
    #[command(after_help = help("nginx > /etc/nginx/conf.d/aep-relay.conf"))]
    Nginx,
    /// Generate an HAProxy reverse proxy configuration
    #[command(after_help = help("haproxy >> /etc/haproxy/haproxy.cfg"))]
    Haproxy {
        /// Route each key to its cell by this cell map, which HAProxy reads when it starts or reloads. The map must be
        /// valid, and each cell that it names needs --relays
        #[arg(long, value_name = "FILE", requires = "cells", value_parser = parse_map_path, display_order = 1)]
        map: Option<String>,
        /// A cell's name and its relay, or the comma-separated relays of its cluster. Repeat it for each cell
        #[arg(long = "relays", value_name = "CELL=HOST:PORT", requires = "map", value_parser = parse_cell)]
        #[arg(display_order = 2)]
        cells: Vec<(String, Vec<String>)>,
        /// The port of the admin listeners, where HAProxy checks /readyz if a cell has several relays
        #[arg(long, value_name = "PORT", requires = "map", default_value_t = 8788, display_order = 3)]
        admin_port: u16,
    },
    /// Generate a Containerfile that builds an image from source
    #[command(after_help = help("container --output ."))]
    Container,
    /// Generate Kubernetes manifests for one relay with a history
    #[command(after_help = help("kubernetes > aep-relay.yaml"))]
    Kubernetes {
        /// Generate them for a cluster of relays on NATS instead
        #[arg(long, display_order = 1)]
        cluster: bool,
    },
    /// Generate a configuration file with every setting commented out
    #[command(after_help = help("config --output /etc/aep-relay"))]
    Config,
    /// Generate a man page for each command
    #[command(after_help = help("man --output /usr/local/share/man/man1"))]
    Man,
    /// Generate a shell completion script
    #[command(after_help = help("completions bash > /etc/bash_completion.d/aep-relay"))]
    Completions {
        /// The shell to generate completions for
        shell: Shell,
    },
}

/// Returns the map's absolute path, because HAProxy runs in another directory.
fn parse_map_path(text: &str) -> Result<String, String> {
    let path = path::absolute(text).map_err(|error| error.to_string())?.display().to_string();
    if !path.chars().all(|c| c.is_alphanumeric() || "/._-+@".contains(c)) {
        return Err(format!("HAProxy could misread {path}; use a path of letters, digits and / . _ - + @"));
    }
    Ok(path)
}

/// Returns a cell's name and the addresses of its relays.
fn parse_cell(text: &str) -> Result<(String, Vec<String>), &'static str> {
    let is_host = |host: &str| !host.is_empty() && host.chars().all(|c| c.is_alphanumeric() || "._-:[]".contains(c));
    let is_address =
        |relay: &str| relay.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok());
    let (name, relays) = text.split_once('=').unwrap_or_default();
    if !is_cell_name(name) || !relays.split(',').all(is_address) {
        return Err("expected a name of letters, digits, _ and -, and addresses, as in east=relay1:8787,relay2:8787");
    }
    Ok((name.to_owned(), relays.split(',').map(str::to_owned).collect()))
}

fn help(example: &str) -> String {
    format!(
        "Without --output, the files are printed to standard output. With it, an existing file is never overwritten.\n\
         The exit status is 1 if a file cannot be generated or written.\n\nExample:\n  aep-relay generate {example}"
    )
}
