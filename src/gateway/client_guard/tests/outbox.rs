//! An outbox that implements only what a guard calls.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use crate::base::time::{Deadline, Now};
use crate::engine::service::{
    Admits, ConnId, ConnectionFacts, ConnectionKind, CoreId, DisconnectRecord, Ending, EventStreamOpen, Group, Lane,
    Outbox, Pushed, Response, Run, SlowOutcome, Survey, UnprocessedBytes, Unsent, WebSocketClose, WebSocketUpgrade,
};
use crate::limits::QueueShare;
use crate::ops::metrics::CoreMetrics;

#[derive(Debug, Default)]
pub(super) struct GuardOutbox {
    /// The time on both clocks.
    pub(super) now_ms: u64,
    /// A connection whose response has not begun. All others are streams.
    pub(super) unanswered: Option<ConnId>,
    pub(super) resumed: Vec<ConnId>,
    pub(super) metrics: CoreMetrics,
}

macro_rules! never_called {
    ($(fn $name:ident $parameters:tt $(-> $result:ty)?;)*) => {
        $(fn $name $parameters $(-> $result)? { unreachable!() })*
    };
}

impl Outbox for GuardOutbox {
    fn now(&self) -> Now {
        Now(self.now_ms)
    }

    fn time_of_day(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.now_ms)
    }

    fn core(&self) -> CoreId {
        CoreId(0)
    }

    fn metrics(&self) -> &CoreMetrics {
        &self.metrics
    }

    fn survey(&self) -> Option<&dyn Survey> {
        Some(self)
    }

    fn peer(&self, _: ConnId) -> Option<SocketAddr> {
        Some(([127, 0, 0, 1], 1).into())
    }

    fn resume(&mut self, conn: ConnId) {
        self.resumed.push(conn);
    }

    never_called! {
        fn limits(&self) -> &crate::limits::Limits;
        fn cores(&self) -> usize;
        fn respond(&mut self, _: ConnId, _: Response);
        fn open_event_stream(&mut self, _: ConnId, _: EventStreamOpen);
        fn upgrade(&mut self, _: ConnId, _: WebSocketUpgrade);
        fn set_heartbeat(&mut self, _: ConnId, _: Duration);
        fn end_event_stream(&mut self, _: ConnId, _: &[u8]);
        fn close_websocket(&mut self, _: ConnId, _: WebSocketClose<'_>);
        fn cut(&mut self, _: ConnId, _: &[u8], _: WebSocketClose<'_>, _: Ending);
        fn write_run(&mut self, _: Lane, _: &[u8]) -> Run;
        fn write_text_run(&mut self, _: Lane, _: &[u8]) -> Run;
        fn push_run(&mut self, _: ConnId, _: Run, _: QueueShare, _: u64) -> Pushed;
        fn push(&mut self, _: ConnId, _: &[u8], _: u64) -> Pushed;
        fn push_text(&mut self, _: ConnId, _: &[u8], _: u64) -> Pushed;
        fn push_always(&mut self, _: ConnId, _: &[u8], _: u64) -> Pushed;
        fn queued_bytes(&self, _: ConnId) -> usize;
        fn unsent(&self, _: ConnId, _: &mut dyn FnMut(Unsent));
        fn notify_drained(&mut self, _: ConnId);
        fn arm(&mut self, _: ConnId, _: Deadline);
        fn disarm(&mut self, _: ConnId);
        fn admits(&self, _: Group) -> Admits;
        fn tell_undone(&mut self, _: Group, _: UnprocessedBytes);
        fn admitted(&mut self, _: Group, _: usize);
    }
}

impl Survey for GuardOutbox {
    fn facts(&self, conn: ConnId) -> Option<ConnectionFacts> {
        Some(ConnectionFacts {
            kind: if self.unanswered == Some(conn) { ConnectionKind::Http } else { ConnectionKind::EventStream },
            age: Duration::ZERO,
            bytes_in: 0,
            bytes_out: 0,
            queued_bytes: 0,
            backlog_bytes: 0,
            lag: Duration::ZERO,
            quiet: Duration::ZERO,
        })
    }

    never_called! {
        fn slots(&self) -> u32;
        fn in_slot(&self, _: u32) -> Option<ConnId>;
        fn came_from(&self, _: ConnId) -> (Option<String>, Option<&str>);
        fn slow_consumers(&self) -> Vec<(&DisconnectRecord, SlowOutcome)>;
    }
}
