//! `nats-server` as a child process, and proxied links to it.

use std::collections::VecDeque;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::ops::Deref;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest, Sha256};

use crate::support::program::send_signal;
use crate::support::proxy::{Pipe, Proxy};
use crate::support::{DEADLINE, Options, Relay, require, wait_until};

pub const TOKEN: &str = "sesame";
pub const JETSTREAM: &str = "jetstream { store_dir: store }";
/// Lets a relay vouch for the stream's end although a busy machine has stalled it. All of a test's relays need this, and
/// none of them becomes ready within the test's deadline after all have crashed.
pub const LONG_WITNESS_TIMEOUTS: [(&str, &str); 2] =
    [("TEST_AEP_WITNESS_SILENCE_MS", "120000"), ("TEST_AEP_WITNESS_ABSENCE_MS", "120000")];

/// A directory and a loopback IP address for one server, so that its ports stay its own across restarts.
pub struct ServerSandbox {
    pub ip: Ipv4Addr,
    pub directory: PathBuf,
}

impl ServerSandbox {
    pub fn new() -> Self {
        static NEXT: AtomicU8 = AtomicU8::new(2);
        let [.., high, low] = std::process::id().to_be_bytes();
        let ip = Ipv4Addr::new(127, high.max(1), low, NEXT.fetch_add(1, Ordering::Relaxed));
        let directory = crate::support::scratch_directory("cluster");
        Self { ip, directory }
    }

    pub fn address(&self, port: u16) -> SocketAddr {
        (self.ip, port).into()
    }

    /// Writes the NATS configuration, which the server reads when it starts or gets SIGHUP.
    pub fn write_nats_config(&self, config: &str) {
        let config = format!("listen: \"{}\"\nlog_file: log\n{config}\n", self.address(14222));
        fs::write(self.directory.join("nats.conf"), config).unwrap();
    }
}

impl Drop for ServerSandbox {
    fn drop(&mut self) {
        // A failed test keeps the server's log and store.
        if !thread::panicking() {
            let _ = fs::remove_dir_all(&self.directory);
        }
    }
}

pub struct Nats {
    child: Child,
    pub site: ServerSandbox,
}

impl Nats {
    pub fn start() -> Self {
        Self::start_with(ServerSandbox::new(), JETSTREAM)
    }

    pub fn start_with(site: ServerSandbox, config: &str) -> Self {
        site.write_nats_config(config);
        let nats = Self { child: Self::spawn(&site), site };
        wait_until("NATS listens", || TcpStream::connect(nats.address()).is_ok());
        nats
    }

    /// Starts three clustered servers. `routes[a][b]` carries the connections that server `a` opens to server `b`.
    pub fn start_cluster() -> (Vec<Self>, Vec<Vec<NatsProxy>>) {
        Self::start_cluster_with("")
    }

    pub fn start_cluster_with(config: &str) -> (Vec<Self>, Vec<Vec<NatsProxy>>) {
        let sites = [ServerSandbox::new(), ServerSandbox::new(), ServerSandbox::new()];
        let routes: Vec<Vec<NatsProxy>> =
            (0..3).map(|_| sites.iter().map(|to| NatsProxy::start(to.address(16222))).collect()).collect();
        let start = |(index, site): (usize, ServerSandbox)| {
            let urls: Vec<String> = (0..3).filter(|to| *to != index).map(|to| routes[index][to].url()).collect();
            // Nothing listens on the advertised port, so neither servers nor relays can bypass the links.
            let listen = site.address(16222);
            let unused = site.address(16223);
            let cluster = format!(
                "name: test, listen: \"{listen}\", advertise: \"{unused}\", no_advertise: true, routes: {urls:?}"
            );
            Self::start_with(site, &format!("{JETSTREAM}\n{config}\nserver_name: n{index}\ncluster {{ {cluster} }}"))
        };
        (sites.into_iter().enumerate().map(start).collect(), routes)
    }

    fn spawn(site: &ServerSandbox) -> Child {
        let mut command = Command::new(require::program_path("nats-server"));
        command.args(["-c", "nats.conf"]).current_dir(&site.directory).stdin(Stdio::null()).spawn().unwrap()
    }

    pub fn address(&self) -> SocketAddr {
        self.site.address(14222)
    }

    pub fn url(&self) -> String {
        format!("nats://{}", self.address())
    }

    #[track_caller]
    pub fn start_relay(&self) -> Relay {
        start_clustered_relay(&self.url(), &[])
    }

    /// Kills the server, and starts it with another configuration.
    pub fn restart_with(&mut self, config: &str) {
        self.kill();
        self.site.write_nats_config(config);
        self.restart();
        wait_until("NATS listens", || TcpStream::connect(self.address()).is_ok());
    }

    /// Returns the server's major and minor version.
    pub fn version(&self) -> (u32, u32) {
        let mut line = String::new();
        BufReader::new(TcpStream::connect(self.address()).unwrap()).read_line(&mut line).unwrap();
        let info: serde_json::Value = serde_json::from_str(line.strip_prefix("INFO ").unwrap()).unwrap();
        let mut numbers = info["version"].as_str().unwrap().split('.').map(|number| number.parse().unwrap());
        (numbers.next().unwrap(), numbers.next().unwrap())
    }

    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    pub fn restart(&mut self) {
        self.child = Self::spawn(&self.site);
    }

    pub fn signal(&self, name: &str) {
        send_signal(self.child.id(), name);
    }

    /// Sends a NATS request that must succeed, and returns the JSON reply.
    #[track_caller]
    pub fn request_json(&self, subject: &str, payload: &str) -> serde_json::Value {
        let reply = self.try_request(subject, payload, DEADLINE).expect("NATS replies");
        assert!(!reply.contains("\"error\""), "{reply}");
        serde_json::from_str(&reply).unwrap()
    }

    /// Gives the stream three replicas, and waits until they are up to date.
    pub fn grow_to_three_replicas(&self) {
        set_stream_config_value(self, "num_replicas", 3);

        // NATS may leave a request unanswered until the replicas have a leader.
        wait_until("the new replicas are up to date", || {
            let reply = self.try_request("$JS.API.STREAM.INFO.AEP_aep", "", Duration::from_secs(1));
            reply.is_some_and(|reply| reply.matches(r#""current":true"#).count() == 2)
        });
    }

    fn try_request(&self, subject: &str, payload: &str, timeout: Duration) -> Option<String> {
        let mut stream = TcpStream::connect(self.address()).unwrap();
        stream.set_read_timeout(Some(timeout)).unwrap();
        let length = payload.len();
        write!(stream, "CONNECT {{\"verbose\":false}}\r\nSUB reply 1\r\nPUB {subject} reply {length}\r\n{payload}\r\n")
            .unwrap();
        BufReader::new(stream).lines().map_while(Result::ok).find(|line| line.starts_with('{'))
    }

    /// Backs up a stream as `nats stream backup` does. Returns its configuration and state, and the archive.
    pub fn back_up_stream(&self, stream: &str) -> (serde_json::Value, Vec<Vec<u8>>) {
        let mut client = RawClient::connect(self);
        let request = br#"{"deliver_subject":"inbox.chunks","no_consumers":true}"#;
        client.publish(&format!("$JS.API.STREAM.SNAPSHOT.{stream}"), request);
        let reply: serde_json::Value = serde_json::from_slice(&client.next_message(REPLIES)).unwrap();
        assert!(reply["error"].is_null(), "{reply}");
        let chunks =
            std::iter::repeat_with(|| client.next_message(CHUNKS)).take_while(|chunk| !chunk.is_empty()).collect();
        (serde_json::json!({ "config": reply["config"], "state": reply["state"] }), chunks)
    }

    /// Restores a stream that does not exist, as `nats stream restore` does.
    pub fn restore_stream(&self, stream: &str, description: &serde_json::Value, chunks: &[Vec<u8>]) {
        let reply = self.request_json(&format!("$JS.API.STREAM.RESTORE.{stream}"), &description.to_string());
        let mut client = RawClient::connect(self);
        for chunk in chunks.iter().chain([&Vec::new()]) {
            client.publish(reply["deliver_subject"].as_str().unwrap(), chunk);
            let reply = String::from_utf8(client.next_message(REPLIES)).unwrap();
            assert!(!reply.starts_with("-ERR") && !reply.contains("\"error\""), "{reply}");
        }
    }
}

/// The subscription ids of a [`RawClient`].
const REPLIES: usize = 0;
const CHUNKS: usize = 1;
const REQUESTS: usize = 2;

/// A NATS connection for binary messages.
pub struct RawClient {
    stream: BufReader<TcpStream>,
    /// The unread messages of each subscription. NATS may send a backup's first chunks before its reply.
    received: [VecDeque<Vec<u8>>; 2],
}

impl RawClient {
    pub fn connect(nats: &Nats) -> Self {
        let mut stream = TcpStream::connect(nats.address()).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        write!(stream, "CONNECT {{\"verbose\":false}}\r\nSUB inbox.reply {REPLIES}\r\nSUB inbox.chunks {CHUNKS}\r\n")
            .unwrap();
        Self { stream: BufReader::new(stream), received: Default::default() }
    }

    fn publish(&mut self, subject: &str, payload: &[u8]) {
        let head = format!("PUB {subject} inbox.reply {}\r\n", payload.len());
        self.stream.get_mut().write_all(&[head.as_bytes(), payload, b"\r\n"].concat()).unwrap();
    }

    /// Publishes a message, and returns the first reply.
    pub fn request(&mut self, subject: &str, payload: &[u8]) -> Vec<u8> {
        self.publish(subject, payload);
        self.next_reply()
    }

    pub fn next_reply(&mut self) -> Vec<u8> {
        self.next_message(REPLIES)
    }

    /// Subscribes for [`RawClient::next_request`], and waits until NATS has the subscription.
    pub fn subscribe_to_requests(&mut self, subject: &str) {
        write!(self.stream.get_mut(), "SUB {subject} {REQUESTS}\r\nPING\r\n").unwrap();
        self.stream.by_ref().lines().map(Result::unwrap).find(|line| line == "PONG").unwrap();
    }

    /// Returns the reply subject and the payload of the next message, which must be a request.
    pub fn next_request(&mut self) -> (String, Vec<u8>) {
        let (subscription, reply, payload) = self.read_message();
        assert_eq!(subscription, REQUESTS);
        (reply.unwrap(), payload)
    }

    /// Returns the payload of a subscription's next message.
    fn next_message(&mut self, subscription: usize) -> Vec<u8> {
        while self.received[subscription].is_empty() {
            self.read_and_ack_message();
        }
        self.received[subscription].pop_front().unwrap()
    }

    /// Reads one message, and acknowledges it if it has a reply subject.
    fn read_and_ack_message(&mut self) {
        let (subscription, reply, payload) = self.read_message();
        if let Some(reply) = reply {
            write!(self.stream.get_mut(), "PUB {reply} 0\r\n\r\n").unwrap();
        }
        self.received[subscription].push_back(payload);
    }

    /// Returns the next message's subscription id, reply subject and payload.
    fn read_message(&mut self) -> (usize, Option<String>, Vec<u8>) {
        let head = self.stream.by_ref().lines().map(Result::unwrap).find(|line| line.starts_with("MSG ")).unwrap();
        let words: Vec<_> = head.split_ascii_whitespace().collect();
        let mut payload = vec![0; words.last().unwrap().parse().unwrap()];
        self.stream.read_exact(&mut payload).unwrap();

        let reply = (words.len() == 5).then(|| words[3].to_owned());
        (words[2].parse().unwrap(), reply, payload)
    }
}

impl Drop for Nats {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the subject of a session's records.
pub fn session_subject(session: &str) -> String {
    format!("aep.aep.log.s.{}", URL_SAFE_NO_PAD.encode(&Sha256::digest(session)[..16]))
}

pub fn set_cluster_options(options: &mut Options, url: &str, settings: &[(&str, &str)]) {
    options.token(TOKEN).env("AEP_CLUSTER_URL", url).env("AEP_CLUSTER_BYTES", "256MiB").env("AEP_ADMIN", "127.0.0.1:0");
    for (name, value) in settings {
        options.env(name, value);
    }
}

#[track_caller]
pub fn start_clustered_relay(url: &str, settings: &[(&str, &str)]) -> Relay {
    Relay::start(|options| set_cluster_options(options, url, settings))
}

/// A proxy in front of a NATS server.
pub struct NatsProxy(Proxy);

impl NatsProxy {
    pub fn start(server: SocketAddr) -> Self {
        Self(Proxy::forward_to(server).without_half_close())
    }

    /// Starts a proxy that passes each line of text through `edit`, in both directions.
    pub fn editing_lines(server: SocketAddr, edit: impl Fn(&str) -> String + Send + Sync + 'static) -> Self {
        let proxy = Proxy::with_handler(move |client| {
            let (to_server, to_client) = client.connect_pipes_to_server(server)?;
            thread::scope(|scope| {
                scope.spawn(|| forward_edited_lines(to_server, &edit));
                forward_edited_lines(to_client, &edit)
            })
        });
        Self(proxy.without_half_close())
    }

    pub fn url(&self) -> String {
        format!("nats://{}", self.address)
    }
}

impl Deref for NatsProxy {
    type Target = Proxy;

    fn deref(&self) -> &Proxy {
        &self.0
    }
}

fn forward_edited_lines(pipe: Pipe, edit: impl Fn(&str) -> String) -> std::io::Result<()> {
    let mut unsent = Vec::new();
    pipe.forward_through_handler(|writer, bytes| {
        unsent.extend_from_slice(bytes);

        let mut edited = Vec::new();
        let mut start = 0;
        for end in memchr::memchr_iter(b'\n', &unsent) {
            let line = &unsent[start..=end];
            edited.extend(str::from_utf8(line).map_or_else(|_| line.to_vec(), |text| edit(text).into_bytes()));
            start = end + 1;
        }

        unsent.drain(..start);
        writer.write_all(&edited)
    })
}

pub fn set_stream_config_value(nats: &Nats, member: &str, value: u64) {
    let mut config = nats.request_json("$JS.API.STREAM.INFO.AEP_aep", "")["config"].take();
    config[member] = value.into();
    nats.request_json("$JS.API.STREAM.UPDATE.AEP_aep", &config.to_string());
}
