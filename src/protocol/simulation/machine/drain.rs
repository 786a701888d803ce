//! Simulates the graceful shutdown of `engine/core/drain.rs`. Each core advances through the stages separately.

use crate::engine::service::{ConnId, LateInput, Work};
use crate::protocol::Protocol;
use crate::protocol::simulation::machine::{Core, LaneEntry, SimEngine};
use crate::protocol::simulation::outbox::{FANOUT, INGEST};
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::socket::{RequestState, Socket, SocketKind};
use crate::wire::http1::RequestHead;

/// A core's shutdown stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShutdownStage {
    /// The shutdown has not begun on this core.
    Serve,
    /// The core is answering the requests that it accepted.
    Answer,
    /// The core has ended its ingest lane.
    Own,
    /// The core has ended its fan-out lane.
    Deliver,
    /// The core has sent all closing messages.
    Leave,
}

impl<P: Protocol> Core<P> {
    pub(crate) fn shutdown_stage(&self) -> ShutdownStage {
        self.stage
    }

    /// Returns whether the shutdown blocks a connection's input, apart from a body in flight. Input that passes
    /// `accepts_during_drain` is accepted until the ingest lane ends.
    pub(in crate::protocol::simulation) fn shutdown_blocks_input_of(&self, conn: ConnId, socket: &Socket) -> bool {
        match (self.stage, socket.kind, socket.requests.front()) {
            (ShutdownStage::Serve, _, _) => false,
            (ShutdownStage::Answer, SocketKind::WebSocket, _) => {
                !self.protocol.accepts_during_drain(LateInput::Message(conn))
            }
            (ShutdownStage::Answer, SocketKind::Http, Some(request)) => {
                let head =
                    RequestHead::decode_whole(request.head.as_bytes()).expect("the request head should be valid");
                !self.protocol.accepts_during_drain(LateInput::Request(&head))
            }
            _ => true,
        }
    }

    fn has_unanswered_requests(&self) -> bool {
        let owes = |kind, exchange: &RequestState| kind == SocketKind::Http && matches!(exchange, RequestState::Answer);
        self.out.sockets.values().any(|socket| !socket.is_closing() && owes(socket.kind, &socket.exchange))
    }
}

impl<P: Protocol> SimEngine<P> {
    pub(crate) fn begin_drain(&mut self, core: usize) {
        let node = &mut self.cores[core];
        node.stage = ShutdownStage::Answer;
        node.protocol.on_drain(&mut node.out);
        node.work = Work::Left;
        self.dispatch_outgoing_mail(core);
    }

    /// Runs all cores until they have shut down. `outside` runs after each iteration, and must call `begin_drain` for
    /// each core.
    pub(crate) fn run_until_shut_down(
        &mut self,
        random: &mut Random,
        mut outside: impl FnMut(&mut Self, &mut Random, usize),
    ) {
        for _ in 0..5_000 {
            for core in 0..self.cores.len() {
                self.run_iteration(core, random);
                outside(self, random, core);
                self.advance_shutdown(core);
            }
            if self.cores.iter().all(|core| core.stage == ShutdownStage::Leave) {
                return;
            }
        }
        panic!("the drain did not finish: {:?}", self.cores.iter().map(Core::shutdown_stage).collect::<Vec<_>>());
    }

    /// Advances a core through every stage that it has completed.
    fn advance_shutdown(&mut self, core: usize) {
        while let Some(next) = self.next_shutdown_stage(core) {
            self.cores[core].stage = next;
        }
    }

    fn next_shutdown_stage(&mut self, core: usize) -> Option<ShutdownStage> {
        let cores = self.cores.len();
        let node = &mut self.cores[core];
        let is_at_rest = node.work == Work::Idle && node.lanes.iter().flatten().all(|lane| lane.is_empty());
        let in_body = node.out.sockets.values().any(|socket| socket.is_receiving_body());
        if !is_at_rest || in_body {
            return None;
        }

        match node.stage {
            ShutdownStage::Answer if node.protocol.is_quiescent() => {
                assert!(!node.has_unanswered_requests(), "a quiescent service has an unanswered request");
                self.send_lane_end_marker(core, INGEST);
                Some(ShutdownStage::Own)
            }
            ShutdownStage::Own if node.ends[INGEST] == cores && node.protocol.is_quiescent() => {
                self.send_lane_end_marker(core, FANOUT);
                Some(ShutdownStage::Deliver)
            }
            ShutdownStage::Deliver if node.ends[FANOUT] == cores => {
                (node.protocol.on_goodbye(&mut node.out) == Work::Idle).then_some(ShutdownStage::Leave)
            }
            ShutdownStage::Serve
            | ShutdownStage::Answer
            | ShutdownStage::Own
            | ShutdownStage::Deliver
            | ShutdownStage::Leave => None,
        }
    }

    fn send_lane_end_marker(&mut self, from: usize, lane: usize) {
        self.cores[from].out.ended[lane] = true;
        for core in &mut self.cores {
            core.lanes[lane][from].push_back(LaneEntry::End);
        }
    }
}
