//! A small WebSocket protocol that broadcasts each message, for testing the simulator.
//!
//! Some messages first go to an archive, a simulated background thread. Their sender is paused until it replies.
//!
//! Invariants: a paused connection delivers no input. An accepted message is broadcast even if its sender disconnects
//! before the archive replies.

mod driver;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::rule_checks::{GROUP, LifecycleChecker, OrderChecker, SequencedMail};
use crate::engine::service::{
    ConnId, CoreId, Ending, Flow, Group, LateInput, Liveness, Message, OutputBuffer, Post, Pushed, Response, Verdict,
    WebSocketClose, WebSocketRules, WebSocketUpgrade, Work,
};
use crate::limits::QueueShare;
use crate::ops::metrics;
use crate::protocol::principal::Principal;
use crate::protocol::routes::{Auth, Path};
use crate::protocol::simulation::outbox::FANOUT;
use crate::protocol::{Protocol, Refused, Request};
use crate::wire::json::ObjectWriter;
use crate::wire::websocket::frame::encode_text;
use crate::wire::websocket::handshake::Handshake;

const PATHS: &[Path<()>] =
    &[Path { pattern: "/chat", label: metrics::Endpoint::Other, methods: &[("GET", Auth::Open, ())] }];

/// A chat message: its sender, and its sequence number for that sender.
#[derive(Debug, Clone, Copy)]
struct ChatMessage {
    speaker: usize,
    number: u64,
}

#[derive(Debug)]
enum ChatMail {
    /// A broadcast to all cores.
    Broadcast(ChatMessage),
    /// The archive's confirmation that it stored this connection's message.
    Archived(ConnId, ChatMessage),
}

type Out<'a> = &'a mut dyn Post<SequencedMail<ChatMail>>;

#[derive(Debug, Default)]
struct Member {
    /// The number of messages received.
    received: u64,
    parked: bool,
    awaits_drained: bool,
}

#[derive(Debug, Default)]
struct Chat {
    lifecycles: LifecycleChecker,
    order: OrderChecker,
    members: BTreeMap<ConnId, Member>,
    /// Messages for the archive to collect.
    to_archive: VecDeque<(ConnId, ChatMessage)>,
    /// The number of messages that the archive has not confirmed.
    unconfirmed: usize,
    /// The number of messages accepted.
    taken: u64,
}

impl Chat {
    fn broadcast(&mut self, out: Out<'_>, chat_message: ChatMessage) {
        for to in (0..out.out().cores()).map(|core| CoreId(u16::try_from(core).unwrap())) {
            out.mail_fanout(to, self.order.assign_sequence(FANOUT, to, 0, ChatMail::Broadcast(chat_message)));
        }
    }

    fn send_to_local_members(&self, out: Out<'_>, chat_message: ChatMessage) {
        let mut frame = Vec::new();
        encode_text(&mut frame, format!("{} {}", chat_message.speaker, chat_message.number).as_bytes());
        let run = out.outbox().write_run(OutputBuffer(5), &frame);
        for &conn in self.members.keys() {
            if out.outbox().push_run(conn, run, QueueShare::Whole, 0) == Pushed::Full {
                let close = WebSocketClose { code: 1013, reason: "" };
                out.outbox().disconnect(conn, b"", close, Ending::SlowConsumer);
            }
        }
    }
}

impl Protocol for Chat {
    type Mail = SequencedMail<ChatMail>;
    type Endpoint = ();
    const GROUP: Group = GROUP;

    fn paths(&self) -> &'static [Path<()>] {
        PATHS
    }

    fn on_request(
        &mut self,
        _: Out<'_>,
        conn: ConnId,
        (): (),
        request: &Request<'_>,
        _: Option<&Arc<Principal>>,
    ) -> Verdict {
        self.lifecycles.on_request(conn);
        self.lifecycles.on_open(conn);
        self.members.insert(conn, Member::default());
        let Handshake::Accept(accept) = Handshake::from_request(request.head) else {
            panic!("expected a valid WebSocket handshake")
        };
        let rules = WebSocketRules {
            message_bytes_max: 1000,
            first_message_bytes_max: 1000,
            fragments_max: 10,
            queue_bytes_max: 150,
            liveness: Liveness::Silence { ping_after: Duration::MAX, silence_max: Duration::MAX },
            slows: true,
        };
        Verdict::Upgrade(WebSocketUpgrade { group: GROUP, accept, rules: Arc::new(rules) })
    }

    fn refusal(&self, _: Refused) -> Response {
        panic!("no chat request should be refused")
    }

    fn health(&self, _: &mut ObjectWriter) {}

    fn on_message(&mut self, out: Out<'_>, conn: ConnId, message: Message<'_>) -> Flow {
        self.lifecycles.on_input(conn);
        let Message::Text(text) = message else { panic!("no chat message should be too large") };
        let words: Vec<&str> = std::str::from_utf8(&text).unwrap().split(' ').collect();
        let chat_message = ChatMessage { speaker: words[0].parse().unwrap(), number: words[1].parse().unwrap() };

        let member = self.members.get_mut(&conn).unwrap();
        assert!(!member.parked, "a parked connection was read");
        assert_eq!(member.received, chat_message.number, "messages must arrive in order, each once");
        member.received += 1;
        self.taken += 1;

        match words[2] {
            "file" => {
                member.parked = true;
                self.to_archive.push_back((conn, chat_message));
                self.unconfirmed += 1;
                return Flow::Park;
            }
            "blink" => {
                if !std::mem::replace(&mut member.awaits_drained, true) {
                    out.outbox().notify_drained(conn);
                }
                self.broadcast(out, chat_message);
                out.outbox().resume(conn);
                return Flow::Park;
            }
            _ => self.broadcast(out, chat_message),
        }
        Flow::Continue
    }

    fn on_drained(&mut self, out: Out<'_>, conn: ConnId) {
        assert_eq!(out.out().queued_bytes(conn), 0);
        if let Some(member) = self.members.get_mut(&conn) {
            assert!(std::mem::take(&mut member.awaits_drained), "on_drained was called without a request for it");
        }
    }

    fn on_mail(&mut self, out: Out<'_>, from: CoreId, mail: SequencedMail<ChatMail>) {
        match self.order.check_received_in_order(from, mail) {
            ChatMail::Broadcast(chat_message) => {
                assert!(usize::from(from.0) < out.out().cores());
                self.send_to_local_members(out, chat_message);
            }
            ChatMail::Archived(conn, chat_message) => {
                assert_eq!(from, CoreId::OUTSIDE);
                self.unconfirmed -= 1;
                if let Some(member) = self.members.get_mut(&conn) {
                    member.parked = false;
                    out.outbox().resume(conn);
                }
                self.broadcast(out, chat_message);
            }
        }
    }

    fn on_iteration(&mut self, _: Out<'_>) -> Work {
        Work::Idle
    }

    fn on_closing(&mut self, out: Out<'_>, conn: ConnId) {
        self.lifecycles.on_closing(conn);
        self.members.remove(&conn);
        assert_eq!(out.outbox().push(conn, b"", 0), Pushed::Gone, "a closing connection must not accept output");
    }

    fn on_gone(&mut self, _: Out<'_>, conn: ConnId, _: Ending) {
        self.lifecycles.on_gone(conn);
    }

    fn accepts_during_drain(&self, input: LateInput<'_>) -> bool {
        matches!(input, LateInput::Message(_))
    }

    fn is_quiescent(&self) -> bool {
        self.unconfirmed == 0
    }

    fn on_goodbye(&mut self, out: Out<'_>) -> Work {
        let close = WebSocketClose { code: 1001, reason: "" };
        self.members.keys().for_each(|conn| out.outbox().close_websocket(*conn, close));
        Work::Idle
    }
}
