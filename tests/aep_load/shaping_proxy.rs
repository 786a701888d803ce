//! A proxy that makes a relay distant, limits its capacity, serves it under a path, or closes connections.

use std::io;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use crate::support::proxy::{Client, Proxy, read_http_request};

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ShapingOptions {
    /// The delay in each direction.
    pub(crate) delay: Duration,
    /// The time that each POST occupies the whole server.
    pub(crate) service_time: Duration,
    /// Forwards a connection's next POST only after a round trip, as real proxies do.
    pub(crate) is_serial: bool,
    /// Every request's path must start with this, and the proxy removes it.
    pub(crate) base_path: &'static str,
    /// Closes a connection without notice when this many POSTs have passed and another one comes.
    pub(crate) posts_max: Option<usize>,
}

/// Starts a proxy that ends with the process.
pub(crate) fn start_shaping_proxy(relay: SocketAddr, shape: ShapingOptions) -> SocketAddr {
    let busy_until = Mutex::new(Instant::now());
    Proxy::with_handler(move |client| forward_with_shaping(client, relay, shape, &busy_until)).keep_running_until_exit()
}

fn forward_with_shaping(
    client: Client,
    relay: SocketAddr,
    shape: ShapingOptions,
    busy_until: &Mutex<Instant>,
) -> io::Result<()> {
    let (to_server, to_client) = client.connect_pipes_to_server(relay)?;
    let mut to_server = to_server.with_latency(shape.delay);
    thread::spawn(move || to_client.with_latency(shape.delay).forward());
    // The times are calculated, not measured, so a late wakeup does not lower the capacity.
    let mut free_at = Instant::now();
    let mut posts = 0;
    loop {
        let request = read_http_request(&mut to_server.reader)?;
        let (method, rest) = request.split_once(' ').unwrap();
        let request = format!("{method} {}", rest.strip_prefix(shape.base_path).ok_or(io::ErrorKind::NotFound)?);
        let mut forward_at = free_at.max(Instant::now());
        if method == "POST" {
            if shape.posts_max == Some(posts) {
                return Ok(());
            }
            posts += 1;
            if !shape.service_time.is_zero() {
                let mut busy_until = busy_until.lock().unwrap();
                *busy_until = forward_at.max(*busy_until) + shape.service_time;
                forward_at = *busy_until;
            }
            free_at = forward_at + shape.delay * 2 * u32::from(shape.is_serial);
        }
        to_server.send_at(forward_at, request.into_bytes())?;
        if method == "GET" {
            return to_server.forward();
        }
    }
}
