//! nginx as a child process, with a configuration from the manual.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;

use crate::nats::ServerSandbox;
use crate::support::tool::Program;
use crate::support::{Relay, wait_until};

/// Starts nginx and returns its address. `upstreams` gives the relay for each host name in `config`.
pub fn start_nginx<'a>(
    nginx: &Path,
    site: &ServerSandbox,
    config: &str,
    upstreams: impl Iterator<Item = (String, &'a Relay)>,
) -> (Program, SocketAddr) {
    let balancer = site.address(18080);
    let mut config = config.replace("127.0.0.1:8080", &balancer.to_string());
    for (name, relay) in upstreams {
        config = config.replace(&format!("{name}:8787"), &relay.address().to_string());
    }
    let paths =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path tmp;")).concat();
    let config = format!(
        "daemon off; master_process off; pid pid; error_log log; events {{}} http {{ access_log off; {paths} {config} }}"
    );
    fs::write(site.directory.join("nginx.conf"), config).unwrap();
    let nginx =
        Program::start(Command::new(nginx).arg("-p").arg(&site.directory).args(["-e", "log", "-c", "nginx.conf"]));
    wait_until("nginx listens", || TcpStream::connect(balancer).is_ok());
    (nginx, balancer)
}
