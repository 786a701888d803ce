//! When file descriptors run out, new clients get an error instead of hanging, and the engine recovers once some are
//! free. The test runs in a subprocess, because the limit applies to the whole process.

use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::time::Duration;

use rlimit::Resource;
use socket2::{Domain, Socket, Type};

use crate::engine::tests::harness::start_demo_server;
use crate::subprocess;

#[test]
fn without_descriptors_clients_are_refused_until_some_are_free() {
    subprocess::run_in_child_process(&[], run_descriptor_exhaustion_scenario);
}

fn run_descriptor_exhaustion_scenario() {
    let server = start_demo_server(1);
    let mut before = server.connect();
    before.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\n");
    assert_eq!(before.read_response().0, 200);

    // Create the clients' sockets first, because the lowered limit applies to them too.
    let sockets: Vec<Socket> = (0..30).map(|_| Socket::new(Domain::IPV4, Type::STREAM, None).unwrap()).collect();
    let (_, hard) = rlimit::getrlimit(Resource::NOFILE).unwrap();
    let highest = File::open("/dev/null").unwrap().as_raw_fd();
    rlimit::setrlimit(Resource::NOFILE, u64::try_from(highest).unwrap(), hard).unwrap();

    let mut clients = Vec::new();
    for socket in sockets {
        socket.connect(&server.address.into()).unwrap();
        let mut client = TcpStream::from(socket);
        client.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        client.write_all(b"GET /now HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        let mut head = [0; 12];
        client.read_exact(&mut head).unwrap();
        assert_eq!(&head, b"HTTP/1.1 503");
        // Keep the socket open, so that the engine cannot reuse its descriptor.
        clients.push(client);
    }
    before.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\n");
    assert_eq!(before.read_response().0, 200, "an existing connection is still served");

    rlimit::setrlimit(Resource::NOFILE, hard, hard).unwrap();
    let mut after = server.connect();
    after.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\n");
    assert_eq!(after.read_response().0, 200);
}
