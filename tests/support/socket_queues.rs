//! Reads the kernel's queues of a relay's TCP sockets.

use std::collections::HashMap;
use std::fs;

use super::Relay;

pub struct QueuedBytes {
    pub unsent: usize,
    pub unread: usize,
}

/// Adds up the queues of the relay's sockets, including those that it has closed.
pub fn queued_bytes(relay: &Relay) -> QueuedBytes {
    let local = format!("0100007F:{:04X}", relay.address().port());
    let table = fs::read_to_string("/proc/net/tcp").unwrap();
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    // The table can repeat a row when other tests open sockets meanwhile.
    let queues: HashMap<_, _> = rows.filter(|row| row[1] == local).map(|row| (row[2], row[4])).collect();
    let sum = |at: usize| queues.values().map(|queues| usize::from_str_radix(&queues[at..at + 8], 16).unwrap()).sum();
    QueuedBytes { unsent: sum(0), unread: sum(9) }
}
