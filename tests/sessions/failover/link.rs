//! A TCP proxy between a relay and PostgreSQL that can delay traffic or break a connection at a `COMMIT`.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;

use memchr::memmem;
use serde_json::Value;

/// The end of the client's statement, and also the tag in the server's reply.
const COMMIT: &[u8] = b"COMMIT\0";

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Trap {
    /// Closes the connection instead of forwarding the `COMMIT`.
    CutBefore,
    /// Closes the connection instead of forwarding the server's reply to the `COMMIT`.
    CutAfter,
    /// Holds the `COMMIT` and all later traffic until [`Link::release`].
    Hold,
}

#[derive(Default)]
struct State {
    /// Whether traffic to the server and from the server is held.
    held: [bool; 2],
    /// The trap, and the id of the event whose transaction triggers it.
    trap: Option<(Trap, String)>,
}

#[derive(Clone)]
pub struct Link {
    pub port: u16,
    shared: Arc<(Mutex<State>, Condvar)>,
}

impl Link {
    pub fn to(server_port: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let link = Self { port: listener.local_addr().unwrap().port(), shared: Arc::default() };
        let accepting = link.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(("127.0.0.1", server_port)) else { continue };
                let has_event = Arc::new(AtomicBool::new(false));
                let up = (client.try_clone().unwrap(), server.try_clone().unwrap());
                for (from_server, (from, to)) in [(false, up), (true, (server, client))] {
                    let (link, has_event) = (accepting.clone(), Arc::clone(&has_event));
                    thread::spawn(move || link.forward(from, to, from_server, &has_event));
                }
            }
        });
        link
    }

    /// Holds traffic without closing any connection, as a network partition does.
    pub fn hold(&self, to_server: bool, from_server: bool) {
        self.shared.0.lock().unwrap().held = [to_server, from_server];
        self.shared.1.notify_all();
    }

    pub fn release(&self) {
        self.hold(false, false);
    }

    /// Sets a trap for the transaction that stores `event`.
    pub fn arm(&self, trap: Trap, event: &Value) {
        self.shared.0.lock().unwrap().trap = Some((trap, event["id"].as_str().unwrap().to_owned()));
    }

    pub fn is_armed(&self) -> bool {
        self.shared.0.lock().unwrap().trap.is_some()
    }

    /// Returns the trap that `bytes` trigger, with the offset of the `COMMIT`, and disarms it.
    fn spring(&self, bytes: &[u8], from_server: bool, has_event: &AtomicBool) -> Option<(Trap, usize)> {
        let mut state = self.shared.0.lock().unwrap();
        let (trap, id) = state.trap.clone()?;
        if !from_server && memmem::find(bytes, id.as_bytes()).is_some() {
            has_event.store(true, Ordering::SeqCst);
        }
        if !has_event.load(Ordering::SeqCst) || from_server != (trap == Trap::CutAfter) {
            return None;
        }
        let offset = memmem::find(bytes, COMMIT)?;
        *state = State { held: [trap == Trap::Hold; 2], trap: None };
        Some((trap, offset))
    }

    fn forward(&self, mut from: TcpStream, mut to: TcpStream, from_server: bool, has_event: &AtomicBool) {
        let _ = to.set_nodelay(true);
        let mut buffer = vec![0; 64 << 10];
        loop {
            let count = from.read(&mut buffer).unwrap_or(0);
            let mut bytes = &buffer[..count];
            if let Some((trap, offset)) = self.spring(bytes, from_server, has_event) {
                let _ = to.write_all(&bytes[..offset]);
                if trap != Trap::Hold {
                    break;
                }
                bytes = &bytes[offset..];
            }
            let (state, changed) = &*self.shared;
            drop(changed.wait_while(state.lock().unwrap(), |state| state.held[usize::from(from_server)]).unwrap());
            if count == 0 || to.write_all(bytes).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    }
}
