//! The PROXY protocol, with HAProxy as a TCP load balancer.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::process::{Child, Command};

use super::require_tools;
use crate::support::*;

const SETTINGS: [(&str, &str); 2] = [("AEP_PROXY_PROTOCOL", "on"), ("AEP_TRUSTED_PROXIES", "127.0.0.1")];

/// HAProxy in TCP mode. It is killed when dropped.
struct Balancer(Child, SocketAddr);

impl Balancer {
    fn start(relay: &Relay, options: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let path = crate::support::scratch_path("haproxy.cfg");
        let config = format!(
            "listen relay\n mode tcp\n bind fd@3\n maxconn 50\n timeout connect 20s\n timeout client 20s\n \
             timeout server 20s\n server relay {} {options}\n",
            relay.address()
        );
        fs::write(&path, config).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "exec haproxy -db -f \"$0\" 3<&0 </dev/null"]).arg(path).stdin(OwnedFd::from(listener));
        Self(command.spawn().unwrap(), address)
    }

    /// Returns a curl command that requests `target` from the address `client`.
    fn curl_command(&self, relay: &Relay, client: &str, target: &str) -> Command {
        let mut curl = tool::command_with_relay_env("curl", relay);
        curl.args(["-siN", "-m", "20", "--interface", client, "-H", "X-Forwarded-For: 192.0.2.1", "--cacert"]);
        curl.arg(Certificate::ca_path()).arg(format!(
            "http{}://{}{target}",
            if relay.uses_tls() { "s" } else { "" },
            self.1
        ));
        curl
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start_relay(uses_tls: bool, settings: &[(&str, &str)]) -> Relay {
    Relay::start(|options| {
        if uses_tls {
            options.tls(Certificate::shared_for_all_tests());
        }
        settings
            .iter()
            .fold(options.env("AEP_ADDRESS_CONNECTIONS", 1), |options, (name, value)| options.env(name, value));
    })
}

#[test]
#[ignore = "needs other programs"]
fn both_versions_give_the_clients_address_with_and_without_tls() {
    require_tools();
    let versions = ["send-proxy check", "send-proxy-v2 proxy-v2-options crc32c check"];
    for (uses_tls, options) in [false, true].into_iter().flat_map(|tls| versions.map(|options| (tls, options))) {
        let relay = start_relay(uses_tls, &[SETTINGS[0], SETTINGS[1], ("AEP_LOG", "debug")]);
        let balancer = Balancer::start(&relay, options);
        let mut streams = [("127.0.0.2", "200"), ("127.0.0.3", "200"), ("127.0.0.2", "429")].map(|(client, status)| {
            let mut stream = tool::Program::start(&mut balancer.curl_command(&relay, client, "/stream"));
            assert_eq!(stream.expect_line().split(' ').nth(1), Some(status), "{options}");
            stream
        });
        wait_until("both are subscribed", || relay.healthz_counter("subscribers") == 2);
        // This request comes from the trusted address without a header.
        let sent = event("s", 1).build();
        relay.publish(&[&sent]);
        while !streams[1].expect_line().contains(&sent) {}
        wait_until("the log has the client's address", || relay.stderr().contains("127.0.0.2:"));
        assert!(!relay.stderr().contains("PROXY protocol"));
    }
}

#[test]
#[ignore = "needs other programs"]
fn unexpected_header_is_refused_and_the_log_names_the_setting() {
    // Only a trusted peer may send the header. It may also omit it, so that probes can connect directly.
    require_tools();
    let untrusted = [SETTINGS[0], ("AEP_TRUSTED_PROXIES", "127.0.0.9")];
    for (settings, advice) in
        [(&[][..], "set AEP_PROXY_PROTOCOL=on"), (&untrusted, "only a peer in AEP_TRUSTED_PROXIES")]
    {
        for (uses_tls, options) in
            [false, true].into_iter().flat_map(|tls| [(tls, "send-proxy"), (tls, "send-proxy-v2")])
        {
            let relay = start_relay(uses_tls, settings);
            let output =
                Balancer::start(&relay, options).curl_command(&relay, "127.0.0.2", "/healthz").output().unwrap();
            assert!(!output.stdout.starts_with(b"HTTP/1.1 200"));
            wait_until(&format!("{advice} is logged for {options}, TLS {uses_tls}"), || {
                relay.stderr().contains(advice)
            });
        }
    }
}

#[test]
#[ignore = "needs other programs"]
fn header_may_be_split_and_a_bad_or_truncated_one_ends_only_its_connection() {
    // A header above 16 KiB also ends its connection.
    let relay = start_relay(false, &SETTINGS);
    let exchange = |input: &[u8], piece: usize| {
        let mut socket = TcpStream::connect(relay.address()).unwrap();
        socket.set_nodelay(true).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        for piece in input.chunks(piece) {
            socket.write_all(piece).unwrap();
            // Lets the relay read most pieces separately.
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        let _already_reset = socket.shutdown(std::net::Shutdown::Write);
        let mut answer = String::new();
        let end = socket.read_to_string(&mut answer).map_err(|error| error.kind());
        assert!(matches!(end, Ok(_) | Err(std::io::ErrorKind::ConnectionReset)), "{end:?}");
        answer
    };
    let header = &b"PROXY TCP4 192.0.2.1 192.0.2.2 7 443\r\n"[..];
    let health = request_bytes("GET", "/healthz", &[], b"");
    assert_eq!(exchange(&header[..20], 99), "");
    assert_eq!(exchange(b"PROXY TCP4 nonsense\r\n", 99), "");
    wait_until("the cause is logged", || relay.stderr().contains("malformed"));
    assert!(exchange(&[header, header, &health].concat(), 999).starts_with("HTTP/1.1 400"));
    assert!(exchange(&[header, &health].concat(), 1).starts_with("HTTP/1.1 200"));
    let alone = Options::default().env(SETTINGS[0].0, "on").build_command().arg("check-config").output().unwrap();
    assert!(String::from_utf8_lossy(&alone.stderr).contains("also needs AEP_TRUSTED_PROXIES"));
}
