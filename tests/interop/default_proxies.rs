//! Caddy and Traefik with their default proxy settings. Only their listeners, and the features that would contact other
//! machines, are configured.
//!
//! For a client that sends no `Accept-Encoding`, both ask the relay for gzip and inflate it with Go's reader.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::support::caddy::{CADDY_OFFLINE, caddy_command};
use crate::support::tool::{self, Program};
use crate::support::*;

/// A running proxy in front of one relay.
#[derive(Debug)]
pub struct DefaultProxy {
    program: Program,
    address: SocketAddr,
    directory: PathBuf,
}

impl DefaultProxy {
    pub fn start_caddy(relay: &Relay) -> Self {
        Self::start("caddy", |directory, address| {
            let site = format!("http://:{} {{\n reverse_proxy {}\n}}\n", address.port(), relay.address());
            caddy_command(relay, directory, &format!("{{\n{CADDY_OFFLINE}}}\n{site}"))
        })
    }

    pub fn start_traefik(relay: &Relay) -> Self {
        let proxy = Self::start("traefik", |directory, address| {
            let routes = format!(
                "[http.routers.relay]\nrule = 'PathPrefix(`/`)'\nservice = 'relay'\n\
                 [[http.services.relay.loadBalancer.servers]]\nurl = 'http://{}'\n",
                relay.address()
            );
            fs::write(directory.join("routes.toml"), routes).unwrap();
            let mut command = tool::command_with_relay_env("traefik", relay);
            command.args(["--global.checkNewVersion=false", "--global.sendAnonymousUsage=false"]);
            command.args(["--providers.file.filename=routes.toml", &format!("--entryPoints.web.address={address}")]);
            command.current_dir(directory);
            command
        });
        wait_until("Traefik has loaded its routes", || {
            let mut http = Http::connect_to(proxy.address());
            http.send(request_bytes("GET", "/healthz", &[], b""));
            http.read_until_inclusive(b"\r\n").is_some_and(|status| status.starts_with(b"HTTP/1.1 200"))
        });
        proxy
    }

    fn start(name: &str, command: impl FnOnce(&Path, SocketAddr) -> Command) -> Self {
        let address = free_address();
        let directory = scratch_directory(name);
        let program = Program::start(command(&directory, address).stderr(Stdio::null()));
        wait_until(&format!("{name} listens"), || TcpStream::connect(address).is_ok());
        Self { program, address, directory }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for DefaultProxy {
    fn drop(&mut self) {
        self.program.kill();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// A stream through a proxy, from a client that sends no `Accept-Encoding`.
struct PlainStream(Http);

impl PlainStream {
    fn open(proxy: &DefaultProxy, target: &str) -> Self {
        let mut http = Http::connect_to(proxy.address());
        // HTTP/1.0 keeps chunk framing out of the body.
        http.send(format!("GET {target} HTTP/1.0\r\nHost: {}\r\n\r\n", proxy.address()));
        let head = String::from_utf8(http.read_until_inclusive(b"\r\n\r\n").expect("a response")).unwrap();
        assert!(head.contains(" 200 ") && !head.to_lowercase().contains("content-encoding"), "{head}");
        Self(http)
    }

    #[track_caller]
    fn read_until_message(&mut self, text: &str) {
        self.0.read_until_inclusive(format!("{text}\n\n").as_bytes()).expect("the stream continues");
    }
}

/// Checks that each kind of output arrives although nothing follows it.
fn check_output_is_not_buffered(start_proxy: fn(&Relay) -> DefaultProxy) {
    let start = |heartbeat_seconds: u32| {
        let relay = Relay::start(|options| {
            options.env("AEP_COMPRESSION", "on").env("AEP_CORES", 1).env("AEP_COMPRESSORS", 1);
            options.env("AEP_HEARTBEAT", heartbeat_seconds);
        });
        (start_proxy(&relay), relay)
    };
    let (proxy, relay) = start(25);
    // One stream gets the compressor. The others get stored blocks for short events, and beyond the work limit.
    let mut streams: Vec<PlainStream> = (0..40)
        .map(|index| {
            let filter = format!(r#"{{"session":["s{index}","all"]}}"#);
            let mut stream = PlainStream::open(&proxy, &path_with_query("/stream", &[("filter", &filter)]));
            stream.read_until_message(": open");
            stream
        })
        .collect();
    let padded = |session: &str, seq, len| event(session, seq).string_field("pad", &"x".repeat(len)).build();
    for (seq, len) in [(1, 0), (2, 8000), (3, 100_000)] {
        let own: Vec<String> = (0..streams.len()).map(|index| padded(&format!("s{index}"), seq, len)).collect();
        relay.publish(&own);
        streams.iter_mut().zip(&own).for_each(|(stream, event)| stream.read_until_message(event));
        let shared = padded("all", seq, len);
        relay.publish(&[&shared]);
        streams.iter_mut().for_each(|stream| stream.read_until_message(&shared));
        let replay = path_with_query("/stream", &[("from", "all"), ("filter", r#"{"session":"all"}"#)]);
        PlainStream::open(&proxy, &replay).read_until_message(&shared);
    }
    assert!(relay.metric_sum("compression_input_bytes", "") > 8_000_000, "the proxy asked for gzip");

    let (proxy, _relay) = start(1);
    PlainStream::open(&proxy, "/stream").read_until_message(": ping");
}

#[test]
#[ignore = "needs other programs"]
fn caddy_decompresses_and_forwards_each_message_without_buffering() {
    require::program_path("caddy");
    check_output_is_not_buffered(DefaultProxy::start_caddy);
}

#[test]
#[ignore = "needs other programs"]
fn traefik_decompresses_and_forwards_each_message_without_buffering() {
    require::program_path("traefik");
    check_output_is_not_buffered(DefaultProxy::start_traefik);
}
