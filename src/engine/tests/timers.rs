//! Connection timers that expire together.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::base::time::{Deadline, Now};
use crate::engine::service::{
    ClientIdentity, ConnId, CoreId, Ending, Flow, HttpError, LateInput, Message, MovedState, Post, Response,
    ResponseContext, Service, Verdict, Work,
};
use crate::engine::tests::demo_service::{DemoMail, text_response};
use crate::engine::tests::harness::{start_with_service, wait_until};
use crate::limits::Limits;
use crate::ops::metrics::{Endpoint, Metrics};
use crate::wire::http1::RequestHead;
use crate::wire::http1::response_value::Fields;

const CLIENTS: usize = 200;

type Out<'a> = &'a mut dyn Post<DemoMail>;

/// Gives all requests the same deadline, and answers each when its timer fires.
#[derive(Default)]
struct SameDeadline {
    waiting: Vec<ConnId>,
    fired: usize,
    /// The number of timers in each event loop iteration that had any.
    bursts: Arc<Mutex<Vec<usize>>>,
}

impl Service for SameDeadline {
    type Mail = DemoMail;

    fn on_request(&mut self, out: Out<'_>, conn: ConnId, _: &RequestHead<'_>) -> Verdict {
        self.waiting.push(conn);
        if self.waiting.len() == CLIENTS {
            let at = out.out().now().after(Duration::from_millis(50));
            self.waiting.iter().for_each(|conn| out.outbox().arm(*conn, at));
        }
        Verdict::Later
    }

    fn on_alarm(&mut self, out: Out<'_>, conn: ConnId) {
        self.fired += 1;
        out.outbox().respond(conn, text_response(200, b"".as_slice()));
    }

    fn on_iteration(&mut self, _: Out<'_>) -> Work {
        self.bursts.lock().unwrap().extend(Some(std::mem::take(&mut self.fired)).filter(|fired| *fired > 0));
        Work::Idle
    }

    fn response_context(&self, _: Option<&RequestHead<'_>>, _: Fields) -> ResponseContext {
        ResponseContext { fields: Vec::new(), endpoint: Endpoint::Other }
    }

    fn refusal(&self, _: HttpError, _: Option<ConnId>) -> Response {
        text_response(400, b"".as_slice())
    }

    fn serves_excess_connection(&self, _: &RequestHead<'_>) -> bool {
        false
    }

    fn on_message(&mut self, _: Out<'_>, _: ConnId, _: Message<'_>) -> Flow {
        Flow::Continue
    }

    fn next_deadline(&self) -> Option<Deadline> {
        None
    }

    fn accepts_during_drain(&self, _: LateInput<'_>) -> bool {
        false
    }

    fn is_quiescent(&self) -> bool {
        true
    }

    fn on_goodbye(&mut self, _: Out<'_>) -> Work {
        Work::Idle
    }

    fn on_body(&mut self, _: Out<'_>, _: ConnId, _: u32, _: Vec<u8>) {}
    fn on_drained(&mut self, _: Out<'_>, _: ConnId) {}
    fn on_overflow(&mut self, _: Out<'_>, _: ConnId) {}
    fn on_mail(&mut self, _: Out<'_>, _: CoreId, _: DemoMail) {}
    fn on_closing(&mut self, _: Out<'_>, _: ConnId) {}
    fn on_gone(&mut self, _: Out<'_>, _: ConnId, _: Ending) {}
    fn on_drain(&mut self, _: Out<'_>) {}

    fn is_throttled(&self, _: ConnId, _: Now) -> bool {
        false
    }

    fn temporary_refusal(&self, _: HttpError, _: &RequestHead<'_>) -> Option<Response> {
        None
    }

    fn on_reload(&mut self) -> Option<Arc<Limits>> {
        None
    }

    fn on_move_out(&mut self, _: Out<'_>, _: ConnId) -> MovedState {
        unreachable!("this service moves no connection")
    }

    fn on_move_in(&mut self, _: Out<'_>, _: ConnId, _: MovedState) {}

    fn identity(&self, _: ConnId) -> ClientIdentity {
        ClientIdentity::default()
    }
}

#[test]
fn at_most_64_timers_fire_in_one_iteration() {
    let bursts = Arc::<Mutex<Vec<usize>>>::default();
    let service = |_| SameDeadline { bursts: Arc::clone(&bursts), ..SameDeadline::default() };
    let server = start_with_service(1, Limits::default(), &Metrics::new(1), service);
    let mut clients: Vec<_> = (0..CLIENTS).map(|_| server.connect()).collect();
    clients.iter_mut().for_each(|client| client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n"));
    wait_until("all timers have fired", || bursts.lock().unwrap().iter().sum::<usize>() == CLIENTS);
    assert_eq!(bursts.lock().unwrap().iter().max(), Some(&64));
}
