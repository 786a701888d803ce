//! A proxy that makes a relay distant, limits its capacity, serves it under a path, or closes connections.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Shape {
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
pub(crate) fn start(relay: SocketAddr, shape: Shape) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        let busy_until = Arc::new(Mutex::new(Instant::now()));
        for client in listener.incoming() {
            let busy_until = Arc::clone(&busy_until);
            thread::spawn(move || serve(client?, relay, shape, &busy_until));
        }
    });
    address
}

fn serve(client: TcpStream, relay: SocketAddr, shape: Shape, busy_until: &Mutex<Instant>) -> io::Result<()> {
    let server = TcpStream::connect(relay)?;
    let (to_server, to_client) = (delayed_writer(&server)?, delayed_writer(&client)?);
    thread::spawn(move || copy(server, &to_client, shape.delay));
    let mut requests = BufReader::new(client);
    // The times are calculated, not measured, so a late wakeup does not lower the capacity.
    let (mut free_at, mut posts) = (Instant::now(), 0);
    loop {
        let request = read_request(&mut requests)?;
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
        to_server.send((forward_at + shape.delay, request.into_bytes())).map_err(io::Error::other)?;
        if method == "GET" {
            return copy(requests, &to_server, shape.delay);
        }
    }
}

fn read_request(from: &mut impl BufRead) -> io::Result<String> {
    let mut request = String::new();
    while !request.ends_with("\r\n\r\n") {
        if from.read_line(&mut request)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    let length = request.lines().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
    from.take(length.unwrap_or(0)).read_to_string(&mut request)?;
    Ok(request)
}

fn copy(mut from: impl Read, to: &Sender<(Instant, Vec<u8>)>, delay: Duration) -> io::Result<()> {
    let mut buffer = [0; 16 << 10];
    while let count @ 1.. = from.read(&mut buffer)? {
        to.send((Instant::now() + delay, buffer[..count].to_vec())).map_err(io::Error::other)?;
    }
    Ok(())
}

/// Returns a channel whose bytes are written to `stream` at their times. The stream ends when the channel does.
fn delayed_writer(stream: &TcpStream) -> io::Result<Sender<(Instant, Vec<u8>)>> {
    let (mut stream, (sender, pieces)) = (stream.try_clone()?, channel::<(Instant, Vec<u8>)>());
    stream.set_nodelay(true)?;
    thread::spawn(move || {
        for (at, bytes) in pieces {
            thread::sleep(at.saturating_duration_since(Instant::now()));
            stream.write_all(&bytes)?;
        }
        stream.shutdown(Shutdown::Write)
    });
    Ok(sender)
}
