//! Reads the listening sockets of processes from `/proc`.

use std::collections::HashMap;
use std::fs;
use std::io::{BufRead as _, BufReader, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket};

use aep_relay::internals::ListenAddress;

/// A listening socket of a process.
#[derive(Debug)]
pub(crate) struct Listener {
    pub(crate) pid: u32,
    address: Option<ListenAddress>,
}

impl Listener {
    /// Returns whether connections to `target` reach this socket.
    pub(crate) fn accepts(&self, target: &ListenAddress) -> bool {
        match (&self.address, target) {
            (Some(ListenAddress::Inet(own)), ListenAddress::Inet(target)) if own.port() == target.port() => {
                let ip = target.ip().to_canonical();
                (own.ip().is_unspecified() || own.ip().to_canonical() == ip) && self.is_reached_at(ip)
            }
            (Some(ListenAddress::Unix(own)), ListenAddress::Unix(target)) => {
                fs::canonicalize(own).is_ok_and(|own| fs::canonicalize(target).is_ok_and(|target| own == target))
            }
            _ => false,
        }
    }

    /// Returns whether our connections to `ip` reach the process's network namespace, which may be a container's.
    fn is_reached_at(&self, ip: IpAddr) -> bool {
        let is_ours = UdpSocket::bind((ip, 0)).is_ok();
        if fs::read_link(format!("/proc/{}/ns/net", self.pid)).ok() == fs::read_link("/proc/self/ns/net").ok() {
            return is_ours;
        }

        // This table lists only IPv4 addresses.
        let routes = fs::read_to_string(format!("/proc/{}/net/fib_trie", self.pid));
        !is_ours && routes.is_ok_and(|routes| routes.contains(&format!("|-- {ip}\n")))
    }
}

/// Returns the listening sockets of these processes, or `None` if the system does not say, as for another user's.
pub(crate) fn read(pids: &[u32]) -> Option<Vec<Listener>> {
    let mut listeners = Vec::new();
    for &pid in pids {
        let sockets = read_namespace(pid);
        let descriptors = match fs::read_dir(format!("/proc/{pid}/fd")) {
            // The process has exited.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            descriptors => descriptors.ok()?,
        };
        for descriptor in descriptors.flatten() {
            let link = match fs::read_link(descriptor.path()) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                link => link.ok()?,
            };
            // Some systems leave the tables empty.
            if sockets.is_empty() {
                return None;
            }
            let address = link.to_str().and_then(|link| sockets.get(link));
            listeners.extend(address.map(|address| Listener { pid, address: address.clone() }));
        }
    }
    Some(listeners)
}

/// Returns the addresses of the listening sockets in a process's network namespace, by their names in `/proc/PID/fd`.
fn read_namespace(pid: u32) -> HashMap<String, Option<ListenAddress>> {
    const ADDRESS_COLUMN: usize = 1;
    /// The column that marks a listener, in each table.
    const STATE_COLUMN: usize = 3;

    let mut sockets = HashMap::new();
    for (table, listening, inode_column) in [("tcp", "0A", 9), ("tcp6", "0A", 9), ("unix", "00010000", 6)] {
        let Ok(file) = fs::File::open(format!("/proc/{pid}/net/{table}")) else { continue };
        for line in BufReader::new(file).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line);
            let column = |index| line.split_whitespace().nth(index);
            if column(STATE_COLUMN) == Some(listening)
                && let Some(inode) = column(inode_column)
            {
                let address = if table == "unix" {
                    // The path is the rest of the line.
                    line.split_once(&format!(" {inode} ")).map(|(_, path)| ListenAddress::Unix(path.into()))
                } else {
                    column(ADDRESS_COLUMN).and_then(parse_address)
                };
                sockets.insert(format!("socket:[{inode}]"), address);
            }
        }
    }
    sockets
}

/// Parses a hexadecimal address and port. The address consists of 32-bit words in the machine's byte order.
fn parse_address(text: &str) -> Option<ListenAddress> {
    let (ip, port) = text.split_once(':')?;
    let word = |start| Some(u32::from_str_radix(ip.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    let ip = match ip.len() {
        8 => IpAddr::from(word(0)?),
        _ => IpAddr::from(<[u8; 16]>::try_from([word(0)?, word(8)?, word(16)?, word(24)?].as_flattened()).ok()?),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?).into())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_listener_accepts_only_its_own_address_and_port() {
        // A machine may lack IPv6.
        for socket in [TcpListener::bind("127.0.0.1:0").unwrap()].into_iter().chain(TcpListener::bind("[::1]:0")) {
            let address = socket.local_addr().unwrap();
            let listeners = read(&[u32::MAX, std::process::id()]).unwrap();
            let accepts = |target: SocketAddr| listeners.iter().any(|listener| listener.accepts(&target.into()));
            assert!(accepts(address), "{address}");
            assert!(!accepts(SocketAddr::new(address.ip(), 1)));
            assert!(!accepts(([127, 0, 0, 2], address.port()).into()));
        }
    }

    #[test]
    fn a_wildcard_listener_accepts_the_addresses_of_this_machine() {
        let listener = Listener { pid: std::process::id(), address: parse_address("00000000:2253") };
        assert!(listener.accepts(&SocketAddr::from(([127, 0, 0, 1], 8787)).into()));
        assert!(!listener.accepts(&SocketAddr::from(([127, 0, 0, 1], 8788)).into()));
    }

    #[test]
    #[ignore = "needs root"]
    fn a_listener_in_another_namespace_accepts_only_the_addresses_of_that() {
        let script = "ip link set lo up && ip address add 192.0.2.7/32 dev lo && echo ready && exec cat";
        let mut command = Command::new("unshare");
        let mut container =
            command.args(["-rn", "sh", "-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let line = BufReader::new(container.stdout.take().unwrap()).lines().next();
        assert_eq!(line.unwrap().unwrap(), "ready");

        let listener = Listener { pid: container.id(), address: parse_address("00000000:2253") };
        let accepts = |ip: [u8; 4]| listener.accepts(&SocketAddr::from((ip, 8787)).into());
        assert_eq!([[192, 0, 2, 7], [192, 0, 2, 8], [127, 0, 0, 1]].map(accepts), [true, false, false]);
        container.wait().unwrap();
    }
}
