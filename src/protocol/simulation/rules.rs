//! Checks callbacks against the rules in `protocol/mod.rs` for connection lifecycles and message order.

use std::collections::BTreeMap;

use crate::engine::service::{ConnId, CoreId, Group, Mail};

/// The test protocols' backpressure group.
pub(super) const GROUP: Group = Group(1);

/// A connection's state, as reported to its protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Life {
    /// The last request has been answered.
    Kept,
    /// A request awaits its response.
    Asked,
    /// The protocol has asked for the request's body.
    Body,
    /// A stream or WebSocket.
    Open,
    /// `on_closing` has been called.
    Closing,
    Gone,
}

/// The states of one core's connections.
#[derive(Debug, Default)]
pub(super) struct Lives(BTreeMap<ConnId, Life>);

impl Lives {
    fn go(&mut self, conn: ConnId, from: &[Life], to: Life) {
        let life = self.0.entry(conn).or_insert(Life::Kept);
        assert!(from.contains(life), "{conn:?} was {life:?} and is to be {to:?}");
        *life = to;
    }

    pub(super) fn request(&mut self, conn: ConnId) {
        self.go(conn, &[Life::Kept], Life::Asked);
    }

    pub(super) fn ask_body(&mut self, conn: ConnId) {
        self.go(conn, &[Life::Asked], Life::Body);
    }

    pub(super) fn body(&mut self, conn: ConnId) {
        self.go(conn, &[Life::Body], Life::Asked);
    }

    pub(super) fn answer(&mut self, conn: ConnId) {
        self.go(conn, &[Life::Asked], Life::Kept);
    }

    pub(super) fn open(&mut self, conn: ConnId) {
        self.go(conn, &[Life::Asked], Life::Open);
    }

    /// Checks that a message or a timer arrives only while the connection is open.
    pub(super) fn input(&mut self, conn: ConnId) {
        self.go(conn, &[Life::Open], Life::Open);
    }

    pub(super) fn closing(&mut self, conn: ConnId) {
        self.go(conn, &[Life::Kept, Life::Asked, Life::Body, Life::Open], Life::Closing);
    }

    pub(super) fn gone(&mut self, conn: ConnId) {
        self.go(conn, &[Life::Closing], Life::Gone);
    }

    /// Checks that every connection got both `on_closing` and `on_gone`.
    pub(super) fn check_all_gone(&self) {
        assert!(self.0.values().all(|life| *life == Life::Gone), "{self:?}");
    }
}

/// A message with a sequence number per lane, sender and receiver.
#[derive(Debug)]
pub(super) struct Numbered<T> {
    lane: usize,
    number: u64,
    weight: usize,
    what: T,
}

impl<T: Send + 'static> Mail for Numbered<T> {
    fn weight(&self) -> usize {
        self.weight
    }

    fn group(&self) -> Group {
        GROUP
    }
}

/// Counts the messages sent and received, by lane and core.
#[derive(Debug, Default)]
pub(super) struct Order {
    sent: BTreeMap<(usize, CoreId), u64>,
    came: BTreeMap<(usize, CoreId), u64>,
}

impl Order {
    pub(super) fn number<T>(&mut self, lane: usize, to: CoreId, weight: usize, what: T) -> Numbered<T> {
        let sent = self.sent.entry((lane, to)).or_default();
        *sent += 1;
        Numbered { lane, number: *sent, weight, what }
    }

    /// Checks that a lane delivers its messages in order and without gaps.
    pub(super) fn take<T>(&mut self, from: CoreId, mail: Numbered<T>) -> T {
        let came = self.came.entry((mail.lane, from)).or_default();
        *came += 1;
        assert_eq!(mail.number, *came, "mail of lane {} from {from:?}", mail.lane);
        mail.what
    }
}
