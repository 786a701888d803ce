//! Holds questions: informs a hook with `--wait-unattended` that a person is being notified, so that it keeps waiting.
//!
//! The WebSocket stays open between questions, because a hook may wait only a second for its hold.
//!
//! A question is not held if it expires within `--after`, or if the last message failed, because a hold delays the
//! agent's own prompt.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use crate::client::error::{LinkError, RelayRejection};
use crate::client::event_attributes::EventAttributes;
use crate::client::relay_link::RelayLink;
use crate::client::socket::RelaySocket;
use crate::client::{event_builder, print_notice};

/// How often the socket is read, which answers the relay's pings and detects a closed connection.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a read waits for further frames.
const READ_TIME: Duration = Duration::from_millis(1);

pub(super) struct HoldRequest {
    pub(super) session: String,
    pub(super) question: String,
}

/// Starts the thread that sends holds.
pub(super) fn start_hold_sender_thread(link: Arc<RelayLink>) -> io::Result<Sender<HoldRequest>> {
    let (sender, requests) = mpsc::channel();
    let mut holder = QuestionHoldSender { link, socket: None, logged: String::new() };
    thread::Builder::new().name("holds".to_owned()).spawn(move || holder.run(&requests))?;
    Ok(sender)
}

struct QuestionHoldSender {
    link: Arc<RelayLink>,
    socket: Option<RelaySocket>,
    /// The last failure that was logged.
    logged: String,
}

impl QuestionHoldSender {
    fn run(&mut self, requests: &Receiver<HoldRequest>) {
        self.socket = self.link.open_websocket().ok();
        loop {
            let request = requests.recv_timeout(POLL_INTERVAL);
            if self.log_rejections().is_err() {
                self.socket = self.link.open_websocket().ok();
            }
            match request {
                Ok(request) => {
                    if let Err(error) = self.send_hold_command(&request) {
                        self.log_failure_if_new(error.to_string());
                        // The hooks behind the queued requests have stopped waiting by now.
                        requests.try_iter().for_each(drop);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn send_hold_command(&mut self, request: &HoldRequest) -> Result<(), Box<dyn Error>> {
        let (_, mut command) = event_builder::begin_event("control.attention.respond", "aep-relay-notify");
        command.string("session", &request.session);
        command.string("subject", &request.question);
        command.raw("hold", b"true");
        let command = event_builder::finish_event(command, &[], None, Some(r#"{"answer":{}}"#))?;
        let mut socket = self.socket.take().map_or_else(|| self.link.open_websocket(), Ok)?;
        socket.send(&command)?;
        self.socket = Some(socket);
        Ok(())
    }

    /// Logs the relay's refusals of earlier holds. Fails if the connection has ended.
    fn log_rejections(&mut self) -> Result<(), LinkError> {
        let Some(mut socket) = self.socket.take() else { return Ok(()) };
        while let Some(frame) = socket.receive_until(Instant::now() + READ_TIME)? {
            let refusal = RelayRejection::parse(0, &frame);
            // `no-route` means that the hook has already ended.
            if EventAttributes::read(&frame).kind == "error" && refusal.code != "no-route" {
                self.log_failure_if_new(LinkError::Refused(refusal).to_string());
            }
        }
        self.socket = Some(socket);
        Ok(())
    }

    fn log_failure_if_new(&mut self, why: String) {
        if why != self.logged {
            print_notice(&format!("cannot hold a question, so its agent may ask in the terminal instead: {why}"));
            self.logged = why;
        }
    }
}
