//! Handles WebSocket input: registers a device, then rate-limits and parses its frames and passes them to the account's
//! owner (`docs/reference/protocol-devices.md` §2, §6).
//!
//! Reading from a connection pauses during registration, while a large frame is parsed, and under backpressure.

use crate::engine::service::{Admits, ConnId, Flow, Message, Payload, Post};
use crate::limits::{ALLOWANCE_BYTES, DEVICE_BODY_BYTES_MAX};
use crate::protocol::shares::DEVICES;

use super::Devices;
use super::error::RegistrationError;
use super::frame::large::{LARGE_BYTES, LargeFrame};
use super::frame::{Content, FrameRejection, InvalidField, ParsedFrame, Sender, TextEdit, parse_frame};
use super::mail::{Address, DeviceMail, Registration};
use super::message;

/// Maximum slices of large frames parsed per event loop iteration.
const LARGE_SLICES_PER_ITERATION: usize = 4;

impl Devices {
    pub(super) fn handle_websocket_message(
        &mut self,
        out: &mut dyn Post<DeviceMail>,
        conn: ConnId,
        message: Message<'_>,
    ) -> Flow {
        if let Some((headers, caller)) = self.sockets.headers_and_caller_if_unregistered(conn) {
            let at = Address { core: self.core, conn };
            let registration = match message {
                _ if self.is_draining => Err(RegistrationError::Draining),
                Message::TooLarge => Err(RegistrationError::Required),
                Message::Text(text) => headers.parse_registration(at, caller, &text, &mut self.members),
            };
            return match registration {
                Ok(registration) => self.register_device(out, registration),
                Err(error) => {
                    self.sockets.reject_registration(out.outbox(), conn, error);
                    Flow::Continue
                }
            };
        }

        let Message::Text(text) = message else { return Flow::Continue };
        let Some(sender) = self.sockets.apply_rate_limit(out.outbox(), conn, &text, &mut self.members) else {
            return Flow::Continue;
        };

        if text.len() > LARGE_BYTES {
            self.large_frames.push_back(LargeFrame::new(conn, text.into_vec()));
            return Flow::Park;
        }
        let read = parse_frame(&text, &mut self.members, &sender);
        self.handle_frame(out, conn, read, text)
    }

    fn register_device(&mut self, out: &mut dyn Post<DeviceMail>, registration: Registration) -> Flow {
        let Registration { at, caller, target, kind, .. } = registration;
        let device = registration.routing_device_id();
        let sender = Sender {
            user: caller.user,
            device,
            kind,
            may_send: caller.scopes.rpc && caller.scopes.read && caller.scopes.write,
            has_target: target.is_some(),
            tag: self.shared.route_tag(caller.user, device),
        };
        self.sockets.register(out.outbox(), at.conn, sender);
        let owner = self.shared.owners.owner_of(caller.user.0.as_bytes());
        self.outgoing.push_back((owner, DeviceMail::Register(Box::new(registration))));
        self.process_mail(out);
        Flow::Park
    }

    fn handle_frame(
        &mut self,
        out: &mut dyn Post<DeviceMail>,
        conn: ConnId,
        read: Result<(Content, TextEdit), FrameRejection>,
        text: Payload<'_>,
    ) -> Flow {
        match read {
            Err(rejection) => {
                self.sockets.send_reply(out.outbox(), conn, &message::encode_frame_rejection(&rejection));
                Flow::Continue
            }
            Ok((Content::Nothing, _)) => Flow::Continue,
            Ok((Content::Heartbeat, _)) => {
                self.sockets.send_reply(out.outbox(), conn, message::PONG);
                self.forward_to_owner(out, conn, (Content::Heartbeat, Vec::new()))
            }
            Ok((content @ Content::Interest(..), _)) => self.forward_to_owner(out, conn, (content, Vec::new())),
            // The frame stays in memory until the database responds, so it must be small.
            Ok((Content::StateChange(..), _)) if text.len() > DEVICE_BODY_BYTES_MAX => {
                self.sockets.send_reply(
                    out.outbox(),
                    conn,
                    &message::encode_frame_rejection(&InvalidField::STATE_CHANGE_TOO_LARGE.into()),
                );
                Flow::Continue
            }
            Ok((content, edit)) => {
                let text = edit.apply(text);
                self.forward_to_owner(out, conn, (content, text))
            }
        }
    }

    /// Passes a frame to the account's owner, or holds it under backpressure, which affects large frames first.
    fn forward_to_owner(&mut self, out: &mut dyn Post<DeviceMail>, conn: ConnId, frame: ParsedFrame) -> Flow {
        let Some(Sender { user, device, .. }) = self.sockets.sender(conn) else { return Flow::Continue };
        let owner = self.shared.owners.owner_of(user.0.as_bytes());
        let needed = if frame.1.len() <= ALLOWANCE_BYTES { Admits::Little } else { Admits::Everything };
        if out.ingest_capacity(owner, DEVICES.group).min(out.out().admits(DEVICES.group)) < needed {
            self.sockets.hold(conn, frame);
            self.held.push_back(conn);
            return Flow::Park;
        }
        let (content, text) = frame;
        out.outbox().admitted(DEVICES.group, text.len());
        self.outgoing.push_back((owner, DeviceMail::Frame { conn, user, device, content, text }));
        self.process_mail(out);
        Flow::Continue
    }

    /// Retries the held frames in order. The engine wakes this core when backpressure may have eased.
    pub(super) fn retry_held_frames(&mut self, out: &mut dyn Post<DeviceMail>) {
        for _ in 0..self.held.len() {
            let Some(conn) = self.held.pop_front() else { break };
            let Some(frame) = self.sockets.take_held(conn) else { continue };
            if self.forward_to_owner(out, conn, frame) == Flow::Continue {
                out.outbox().resume(conn);
            }
        }
    }

    /// Continues parsing the large frames, round-robin.
    pub(super) fn parse_large_frames(&mut self, out: &mut dyn Post<DeviceMail>) {
        for _ in 0..LARGE_SLICES_PER_ITERATION {
            let Some(mut frame) = self.large_frames.pop_front() else { break };
            let conn = frame.conn();
            // Drop the frame if its connection has closed.
            let Some(sender) = self.sockets.sender(conn) else { continue };
            let Some(read) = frame.parse_more(&sender, LARGE_BYTES).transpose() else {
                self.large_frames.push_back(frame);
                continue;
            };
            if self.handle_frame(out, conn, read, Payload::Joined(frame.into_text())) == Flow::Continue {
                out.outbox().resume(conn);
            }
        }
    }
}
