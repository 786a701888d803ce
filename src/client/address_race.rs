//! Connects to whichever of a host's addresses answers first ("Happy Eyeballs", RFC 8305).

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use socket2::{Domain, Socket, Type};

/// How long an attempt runs before the next address is tried as well.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Returns the first connection that is established. Earlier attempts continue while later ones start.
pub(super) fn connect_to_first_reachable(addresses: &[SocketAddr], timeout: Duration) -> io::Result<TcpStream> {
    let deadline = Instant::now() + timeout.max(Duration::from_millis(1));
    let mut untried = alternate_families(addresses).into_iter();
    let mut attempts = Vec::new();
    let mut failure = io::Error::other("the host name does not resolve");

    loop {
        match untried.next().map(start_attempt) {
            Some(Ok(socket)) => attempts.push(socket),
            Some(Err(error)) => {
                failure = error;
                continue;
            }
            None if attempts.is_empty() => return Err(failure),
            None => {}
        }

        let time_left = deadline.saturating_duration_since(Instant::now());
        match take_finished_attempt(&mut attempts, time_left.min(ATTEMPT_DELAY))?.map(into_stream) {
            Some(Ok(stream)) => return Ok(stream),
            Some(Err(error)) => failure = error,
            None if time_left.is_zero() => return Err(io::Error::new(ErrorKind::TimedOut, "connection timed out")),
            None => {}
        }
    }
}

/// Interleaves IPv6 and IPv4, because the addresses of one family tend to fail together.
fn alternate_families(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let (preferred, others): (Vec<SocketAddr>, Vec<SocketAddr>) =
        addresses.iter().partition(|address| address.is_ipv6() == addresses[0].is_ipv6());

    (0..addresses.len()).flat_map(|index| [preferred.get(index), others.get(index)]).flatten().copied().collect()
}

fn start_attempt(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;

    match socket.connect(&address.into()) {
        Err(error) if Errno::from_io_error(&error) != Some(Errno::INPROGRESS) => Err(error),
        _ => Ok(socket),
    }
}

/// Waits up to `timeout` for an attempt to succeed or fail, and removes it from `attempts`.
fn take_finished_attempt(attempts: &mut Vec<Socket>, timeout: Duration) -> io::Result<Option<Socket>> {
    let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
    let mut watched: Vec<_> = attempts.iter().map(|socket| PollFd::new(socket, PollFlags::OUT)).collect();

    let finished = match poll(&mut watched, Some(&timeout)) {
        Ok(_) => watched.iter().position(|socket| !socket.revents().is_empty()),
        Err(Errno::INTR) => None,
        Err(error) => return Err(error.into()),
    };
    Ok(finished.map(|index| attempts.remove(index)))
}

fn into_stream(finished: Socket) -> io::Result<TcpStream> {
    if let Some(error) = finished.take_error()? {
        return Err(error);
    }

    finished.set_nonblocking(false)?;
    Ok(finished.into())
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use super::*;

    /// Exceeds the time after which the kernel gives up an attempt.
    const LONG: Duration = Duration::from_secs(3600);

    /// Returns a socket that refuses connections until it listens.
    fn bound_socket() -> (Socket, SocketAddr) {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        let address = socket.local_addr().unwrap().as_socket().unwrap();
        (socket, address)
    }

    /// Returns a listener whose accept queue is full, so that Linux drops further handshakes.
    fn black_hole() -> (Socket, SocketAddr) {
        let (listener, address) = bound_socket();
        listener.listen(0).unwrap();
        let _queued = TcpStream::connect(address).unwrap();
        poll(&mut [PollFd::new(&listener, PollFlags::IN)], None).unwrap();
        (listener, address)
    }

    #[test]
    fn silent_and_refusing_addresses_do_not_hold_up_a_working_one() {
        let (_silent, silent) = black_hole();
        let (_refusing, refusing) = bound_socket();
        let (listener, working) = bound_socket();
        listener.listen(1).unwrap();

        let (sender, result) = std::sync::mpsc::channel();
        std::thread::spawn(move || sender.send(connect_to_first_reachable(&[silent, refusing, working], LONG)));

        let stream = result.recv_timeout(Duration::from_secs(30)).unwrap().unwrap();
        assert_eq!(stream.peer_addr().unwrap(), working);
    }

    #[test]
    fn the_error_distinguishes_silence_from_a_refusal() {
        let (_silent, silent) = black_hole();
        let (_refusing, refusing) = bound_socket();
        let error =
            |addresses: &[SocketAddr], timeout| connect_to_first_reachable(addresses, timeout).unwrap_err().kind();

        assert_eq!(error(&[refusing, refusing], LONG), ErrorKind::ConnectionRefused);
        // The first attempt outlives the second one.
        assert_eq!(error(&[silent, refusing], ATTEMPT_DELAY * 2), ErrorKind::TimedOut);
        assert_eq!(error(&[], LONG), ErrorKind::Other);
    }

    #[test]
    fn address_families_alternate() {
        let addresses = ["[::1]:1", "[::1]:2", "[::1]:3", "127.0.0.1:4"].map(|text| text.parse().unwrap());
        let ports: Vec<u16> = alternate_families(&addresses).iter().map(SocketAddr::port).collect();
        assert_eq!(ports, [1, 4, 2, 3]);
    }
}
