//! A proxy that delays traffic like a long link, and counts round trips.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use super::connection::for_each_read;
use super::{Direction, Pipe, Proxy};

/// A proxy with latency and unlimited throughput. A new connection pays one round trip for its TCP handshake.
#[derive(Debug)]
pub struct DistantLink {
    proxy: Proxy,
    counts: Arc<Counts>,
}

/// Logical clocks. Bytes from a client belong to the round trip after the latest one that has reached a client.
#[derive(Debug, Default)]
struct Counts {
    reached_server: AtomicUsize,
    reached_client: AtomicUsize,
    connections: AtomicUsize,
}

impl DistantLink {
    /// Starts a link to `server` with a round-trip time of `round_trip_ms`.
    pub fn to(server: SocketAddr, round_trip_ms: u64) -> Self {
        let round_trip = Duration::from_millis(round_trip_ms);
        let counts = Arc::new(Counts::default());
        let shared = Arc::clone(&counts);

        let proxy = Proxy::with_handler(move |client| {
            shared.connections.fetch_add(1, Ordering::SeqCst);
            let handshake = shared.on_sent(Direction::ToServer);
            thread::sleep(round_trip);
            shared.on_arrived(Direction::ToClient, handshake);

            let (to_server, to_client) = client.connect_pipes_to_server(server)?;
            let request_counts = Arc::clone(&shared);
            thread::spawn(move || forward(to_server, round_trip / 2, &request_counts));
            forward(to_client, round_trip / 2, &shared)
        });

        Self { proxy, counts }
    }

    /// Returns the longest chain of round trips so far, over all connections. Parallel or pipelined ones count once.
    ///
    /// A sender that pauses for a whole round trip between independent writes adds one, so leave a margin.
    pub fn round_trips(&self) -> usize {
        self.counts.reached_client.load(Ordering::SeqCst)
    }

    /// Returns how many connections the link has accepted.
    pub fn connections(&self) -> usize {
        self.counts.connections.load(Ordering::SeqCst)
    }
}

impl Deref for DistantLink {
    type Target = Proxy;

    fn deref(&self) -> &Proxy {
        &self.proxy
    }
}

impl Counts {
    /// Returns the number of the round trip for bytes that are sent now.
    fn on_sent(&self, direction: Direction) -> usize {
        match direction {
            Direction::ToServer => self.reached_client.load(Ordering::SeqCst) + 1,
            Direction::ToClient => self.reached_server.load(Ordering::SeqCst),
        }
    }

    fn on_arrived(&self, direction: Direction, round_trip: usize) {
        let latest = match direction {
            Direction::ToServer => &self.reached_server,
            Direction::ToClient => &self.reached_client,
        };
        latest.fetch_max(round_trip, Ordering::SeqCst);
    }
}

fn forward(pipe: Pipe, latency: Duration, counts: &Counts) -> io::Result<()> {
    let Pipe { reader, mut writer } = pipe;
    let direction = writer.direction;
    let (queue, queued) = mpsc::channel::<(Instant, usize, Vec<u8>)>();

    thread::scope(|scope| {
        scope.spawn(move || {
            queued.into_iter().try_for_each(|(arrives_at, round_trip, bytes)| {
                thread::sleep(arrives_at.saturating_duration_since(Instant::now()));
                counts.on_arrived(direction, round_trip);
                writer.write_all(&bytes)
            })
        });

        for_each_read(reader, move |bytes| {
            queue.send((Instant::now() + latency, counts.on_sent(direction), bytes.to_vec())).map_err(io::Error::other)
        })
    })
}
