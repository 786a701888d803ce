//! Checks callbacks against the rules in `protocol/mod.rs` for connection lifecycles and message order.

use std::collections::BTreeMap;

use crate::engine::service::{ConnId, CoreId, Group, Mail};

/// The test protocols' backpressure group.
pub(super) const GROUP: Group = Group(1);

/// A connection's state, as reported to its protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionStage {
    /// The last request has been answered.
    Idle,
    /// A request awaits its response.
    AwaitingResponse,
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
pub(super) struct LifecycleChecker(BTreeMap<ConnId, ConnectionStage>);

impl LifecycleChecker {
    fn check_and_set_stage(&mut self, conn: ConnId, from: &[ConnectionStage], to: ConnectionStage) {
        let life = self.0.entry(conn).or_insert(ConnectionStage::Idle);
        assert!(from.contains(life), "{conn:?} cannot change from {life:?} to {to:?}");
        *life = to;
    }

    pub(super) fn on_request(&mut self, conn: ConnId) {
        self.check_and_set_stage(conn, &[ConnectionStage::Idle], ConnectionStage::AwaitingResponse);
    }

    pub(super) fn on_body_requested(&mut self, conn: ConnId) {
        self.check_and_set_stage(conn, &[ConnectionStage::AwaitingResponse], ConnectionStage::Body);
    }

    pub(super) fn on_body(&mut self, conn: ConnId) {
        self.check_and_set_stage(conn, &[ConnectionStage::Body], ConnectionStage::AwaitingResponse);
    }

    pub(super) fn on_response(&mut self, conn: ConnId) {
        self.check_and_set_stage(conn, &[ConnectionStage::AwaitingResponse], ConnectionStage::Idle);
    }

    pub(super) fn on_open(&mut self, conn: ConnId) {
        self.check_and_set_stage(conn, &[ConnectionStage::AwaitingResponse], ConnectionStage::Open);
    }

    /// Checks that a message or a timer arrives only while the connection is open.
    pub(super) fn on_input(&mut self, conn: ConnId) {
        self.check_and_set_stage(conn, &[ConnectionStage::Open], ConnectionStage::Open);
    }

    pub(super) fn on_closing(&mut self, conn: ConnId) {
        self.check_and_set_stage(
            conn,
            &[ConnectionStage::Idle, ConnectionStage::AwaitingResponse, ConnectionStage::Body, ConnectionStage::Open],
            ConnectionStage::Closing,
        );
    }

    pub(super) fn on_gone(&mut self, conn: ConnId) {
        self.check_and_set_stage(conn, &[ConnectionStage::Closing], ConnectionStage::Gone);
    }

    /// Checks that every connection got both `on_closing` and `on_gone`.
    pub(super) fn assert_all_connections_closed(&self) {
        assert!(self.0.values().all(|life| *life == ConnectionStage::Gone), "{self:?}");
    }
}

/// A message with a sequence number per lane, sender and receiver.
#[derive(Debug)]
pub(super) struct SequencedMail<T> {
    lane: usize,
    number: u64,
    weight: usize,
    payload: T,
}

impl<T: Send + 'static> Mail for SequencedMail<T> {
    fn weight(&self) -> usize {
        self.weight
    }

    fn group(&self) -> Group {
        GROUP
    }
}

/// Counts the messages sent and received, by lane and core.
#[derive(Debug, Default)]
pub(super) struct OrderChecker {
    sent: BTreeMap<(usize, CoreId), u64>,
    received: BTreeMap<(usize, CoreId), u64>,
}

impl OrderChecker {
    pub(super) fn assign_sequence<T>(
        &mut self,
        lane: usize,
        to: CoreId,
        weight: usize,
        payload: T,
    ) -> SequencedMail<T> {
        let sent = self.sent.entry((lane, to)).or_default();
        *sent += 1;
        SequencedMail { lane, number: *sent, weight, payload }
    }

    /// Checks that a lane delivers its messages in order and without gaps.
    pub(super) fn check_received_in_order<T>(&mut self, from: CoreId, mail: SequencedMail<T>) -> T {
        let received = self.received.entry((mail.lane, from)).or_default();
        *received += 1;
        assert_eq!(mail.number, *received, "a message in lane {} from {from:?} is out of order", mail.lane);
        mail.payload
    }
}
