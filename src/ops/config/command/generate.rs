//! The arguments of `aep-relay generate`.

use std::path::PathBuf;

use clap::{Arg, ArgMatches, Command, value_parser};
use clap_complete::Shell;

use super::client::switch_argument;

/// The arguments of `generate`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GenerateCommand {
    /// The set of files to generate.
    pub kind: GeneratedFilesKind,
    /// The output directory, or `None` for standard output.
    pub output: Option<PathBuf>,
}

/// A set of files to generate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GeneratedFilesKind {
    /// systemd service and socket units.
    Systemd,
    /// A dashboard.
    Grafana,
    /// Prometheus alerting rules.
    Alerts,
    /// An nginx configuration.
    Nginx,
    /// An HAProxy configuration.
    Haproxy,
    /// A Containerfile.
    Container,
    /// Every setting, commented out.
    Config,
    /// Man pages.
    Man,
    /// A shell completion script.
    Completions(Shell),
}

impl GenerateCommand {
    pub(super) fn from_matches(verb: &str, mut args: ArgMatches) -> Option<Self> {
        let kind = match verb {
            "systemd" => GeneratedFilesKind::Systemd,
            "grafana" => GeneratedFilesKind::Grafana,
            "alerts" => GeneratedFilesKind::Alerts,
            "nginx" => GeneratedFilesKind::Nginx,
            "haproxy" => GeneratedFilesKind::Haproxy,
            "container" => GeneratedFilesKind::Container,
            "config" => GeneratedFilesKind::Config,
            "man" => GeneratedFilesKind::Man,
            "completions" => GeneratedFilesKind::Completions(args.remove_one("shell")?),
            _ => return None,
        };
        Some(Self { kind, output: args.remove_one("output") })
    }
}

pub(super) const KUBERNETES: &str = "kubernetes";

/// The arguments of `generate kubernetes`.
#[derive(Debug, Clone)]
pub(crate) struct KubernetesCommand {
    pub(crate) is_cluster: bool,
    pub(crate) output: Option<PathBuf>,
}

impl KubernetesCommand {
    pub(super) fn from_matches(mut args: ArgMatches) -> Self {
        Self { is_cluster: args.get_flag("cluster"), output: args.remove_one("output") }
    }
}

pub(super) fn define() -> Command {
    let verb = |name: &'static str, about: &'static str, example: &str| {
        let output = Arg::new("output").long("output").value_name("DIR").value_parser(value_parser!(PathBuf));
        let output = output.help("Write the files to this directory, creating it if necessary");
        Command::new(name).about(about).after_help(help_footer_with_example(&format!("{name} {example}"))).arg(output)
    };
    let shell = Arg::new("shell").value_name("SHELL").required(true).value_parser(value_parser!(Shell));

    Command::new("generate")
        .about("Generate deployment files, man pages or shell completions")
        .after_help(help_footer_with_example("systemd --output /etc/systemd/system"))
        .subcommand_required(true)
        .disable_help_subcommand(true)
        .subcommands([
            verb("systemd", "Generate the systemd service and socket units", "--output /etc/systemd/system"),
            verb("grafana", "Generate a Grafana dashboard", "> aep-relay-dashboard.json"),
            verb("alerts", "Generate Prometheus alerting rules", "> /etc/prometheus/aep-relay.yaml"),
            verb("nginx", "Generate an nginx reverse proxy configuration", "> /etc/nginx/conf.d/aep-relay.conf"),
            verb("haproxy", "Generate an HAProxy reverse proxy configuration", ">> /etc/haproxy/haproxy.cfg"),
            verb("container", "Generate a Containerfile that builds an image from source", "--output ."),
            verb(KUBERNETES, "Generate Kubernetes manifests for one relay with a history", "> aep-relay.yaml")
                .arg(switch_argument("cluster", "Generate them for a cluster of relays on NATS instead")),
            verb("config", "Generate a configuration file with every setting commented out", "--output /etc/aep-relay"),
            verb("man", "Generate a man page for each command", "--output /usr/local/share/man/man1"),
            verb("completions", "Generate a shell completion script", "bash > /etc/bash_completion.d/aep-relay")
                .arg(shell.help("The shell to generate completions for")),
        ])
}

fn help_footer_with_example(example: &str) -> String {
    format!(
        "Without --output, the files are printed to standard output. With it, an existing file is never overwritten.\n\
         The exit status is 1 if a file cannot be written.\n\nExample:\n  aep-relay generate {example}"
    )
}
