//! The arguments of `aep-relay generate`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use clap_complete::Shell;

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

#[derive(Debug, Clone, Copy, Subcommand)]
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
    Haproxy,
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

fn help(example: &str) -> String {
    format!(
        "Without --output, the files are printed to standard output. With it, an existing file is never overwritten.\n\
         The exit status is 1 if a file cannot be written.\n\nExample:\n  aep-relay generate {example}"
    )
}
