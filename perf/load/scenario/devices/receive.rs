//! Verifies the messages that devices receive. Each must match a template exactly or be a valid frame from the relay.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::device::{CallState, record_duration};
use super::fleet::{DeviceFleet, Task};
use super::template::MessageId;
use crate::load::arguments::Frequency;
use crate::load::decode::ServerMessage;

/// Maximum distinct problems listed in the report.
const PROBLEMS_MAX: usize = 5;
/// The delay before retrying a refused call.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The error codes for a desktop that is offline, reconnecting or was disconnected during the call.
const DESKTOP_UNAVAILABLE_CODES: [i64; 2] = [-32010, -32011];
/// The error code for exceeding the rate limit.
const RATE_LIMITED: i64 = -32028;

impl DeviceFleet<'_> {
    pub(super) fn record_problem(&mut self, what: String) {
        if self.problems.len() < PROBLEMS_MAX && !self.problems.contains(&what) {
            self.problems.push(what);
        }
    }

    /// Handles a message for the device at `index`, and appends any reply to `replies`.
    pub(super) fn on_message(&mut self, index: usize, message: ServerMessage<'_>, replies: &mut Vec<u8>) {
        match message {
            ServerMessage::Event(text, _) if self.on_text(index, text, replies).is_none() => {
                self.seen.tally.damaged += 1;
                let beginning = String::from_utf8_lossy(text.get(..200).unwrap_or(text)).into_owned();
                self.record_problem(format!("a device received an unexpected message: {beginning}"));
            }
            ServerMessage::Closing(reason) => self.record_problem(format!("the server closed a connection: {reason}")),
            ServerMessage::Refused(status, answer) => {
                self.record_problem(format!("a device's connection was refused with {status}: {answer}"))
            }
            _ => {}
        }
    }

    /// Handles a text message. Returns `None` if it is invalid.
    fn on_text(&mut self, index: usize, text: &[u8], replies: &mut Vec<u8>) -> Option<()> {
        if let Some((number, route)) = self.templates.call.extract_fields_if_matching(text) {
            return self.on_call(index, number, route, replies);
        }
        if let Some((number, b"")) = self.templates.reply.extract_fields_if_matching(text) {
            return self.on_reply(index, number);
        }
        if let Some((number, b"")) = self.templates.update.extract_fields_if_matching(text) {
            return self.on_update(index, number);
        }
        if let Some((number, b"")) = self.templates.event.extract_fields_if_matching(text) {
            return self.on_event(index, number);
        }
        self.on_frame(index, &serde_json::from_slice(text).ok()?)
    }

    fn on_call(&mut self, index: usize, number: MessageId, route: &[u8], replies: &mut Vec<u8>) -> Option<()> {
        let phone = self.devices.get_mut(number.device).filter(|phone| phone.desktop == Some(index))?;
        if phone.last_call >= number.count {
            self.seen.tally.duplicated += 1;
        }
        phone.last_call = number.count;
        let route =
            if self.is_target_aep_relay() { [route.strip_prefix(b",\"route\":")?, b","].concat() } else { Vec::new() };
        let route = if route.is_empty() { route } else { [b"\"route\":", &route[..]].concat() };
        self.templates.reply.push_frame(replies, number, &route);
        Some(())
    }

    fn on_reply(&mut self, index: usize, number: MessageId) -> Option<()> {
        let phone = &mut self.devices[index];
        match phone.calling {
            CallState::Open { number: open, due, sent } if open == number => {
                phone.calling = CallState::Idle;
                let now = Instant::now();
                self.seen.calls_answered += 1;
                self.seen.record_latency(due, now);
                self.seen.round_trip = Some(self.seen.round_trip.map_or(now - sent, |time| time.min(now - sent)));
                self.seen.tally.delivered += 1;
                let next = if self.arguments.calls == Frequency::Always { now } else { due + self.call_period() };
                self.schedule_call(index, next);
            }
            _ if phone.dropped_call == Some(number) => phone.dropped_call = None,
            _ if number.device == index => self.seen.tally.duplicated += 1,
            _ => return None,
        }
        Some(())
    }

    fn on_update(&mut self, index: usize, number: MessageId) -> Option<()> {
        let now = Instant::now();
        let phone = self.devices.get(index).filter(|phone| phone.desktop == Some(number.device))?;
        match phone.last_update {
            Some((last, _)) if last == number.count => self.seen.tally.duplicated += 1,
            Some((last, _)) if last > number.count => self.seen.tally.out_of_order += 1,
            Some((_, at)) if self.is_working => {
                record_duration(&mut self.seen.lateness, (now - at).saturating_sub(super::PAUSE));
                record_duration(
                    &mut self.seen.outdated,
                    self.devices[number.device].age_of_first_update_after(number.count, now),
                );
            }
            _ => {}
        }
        self.seen.tally.delivered += 1;
        let phone = &mut self.devices[index];
        phone.last_update = Some((number.count, now));
        phone.updates_seen += 1;
        Some(())
    }

    fn on_event(&mut self, index: usize, number: MessageId) -> Option<()> {
        let device = &mut self.devices[index];
        let broadcast =
            self.broadcasts.get_mut(device.account)?.as_mut().filter(|broadcast| broadcast.number == number)?;
        if device.last_broadcast == number.count {
            self.seen.tally.duplicated += 1;
            return Some(());
        }
        device.last_broadcast = number.count;
        broadcast.awaited = broadcast.awaited.checked_sub(1)?;
        self.seen.tally.delivered += 1;
        let now = Instant::now();
        self.seen.record_latency(broadcast.at, now);
        if broadcast.awaited == 0 {
            let next = match self.arguments.events {
                Frequency::PerSecond(rate) => broadcast.at + Duration::from_secs_f64(1.0 / rate),
                _ => now,
            };
            let account = device.account;
            self.schedule_task(next, Task::Broadcast(account));
        }
        Some(())
    }

    // Frames that the relay generates

    fn on_frame(&mut self, index: usize, frame: &Value) -> Option<()> {
        let payload = &frame["payload"];
        match (frame["type"].as_str()?, frame["eventType"].as_str()) {
            ("registered" | "resumed", _) => self.on_registered(index, frame),
            ("rpc.response", _) => self.on_error_reply(index, frame),
            ("event", Some("device-status")) => {
                let id = payload["deviceId"].as_str()?.rsplit('-').next()?;
                let other = self.devices.get(usize::from_str_radix(id, 16).ok()?)?;
                (other.account == self.devices[index].account && !other.is_phone()).then_some(())
            }
            ("event", Some("chat:timeline-interest-updated")) if !self.devices[index].is_phone() => {
                let generation = payload["authorizationGeneration"].as_str()?;
                let member = format!(r#""authorizationGeneration":"{generation}","#).into_bytes();
                self.devices[index].authorization = payload["active"].as_bool()?.then_some(member);
                Some(())
            }
            // `aep-forward` passes a phone's subscription to the desktop unchanged.
            ("event", Some("chat:timeline-interest")) if !self.is_target_aep_relay() => Some(()),
            _ => None,
        }
    }

    fn on_registered(&mut self, index: usize, frame: &Value) -> Option<()> {
        let is_relay = self.is_target_aep_relay();
        let shows = self.arguments.updates > 0.0;
        let device = &mut self.devices[index];
        let now = Instant::now();
        if device.registered_at.replace(now).is_some() {
            return None;
        }
        if let Some(token) = frame["resumeToken"].as_str() {
            device.resume_token = Some(token.to_owned());
        }
        record_duration(&mut self.seen.registering, now - device.began);
        self.registered += 1;
        if device.is_phone() {
            self.schedule_call(index, now);
            if shows && is_relay {
                self.schedule_task(now, Task::Subscribe(index, now));
            }
        } else if !is_relay {
            device.authorization = Some(Vec::new());
        }
        Some(())
    }

    /// Handles a call's error reply, which is valid only if the desktop was disconnected or the rate limit was
    /// exceeded.
    fn on_error_reply(&mut self, index: usize, frame: &Value) -> Option<()> {
        let phone = &self.devices[index];
        let code = frame["error"]["code"]
            .as_i64()
            .filter(|code| DESKTOP_UNAVAILABLE_CODES.contains(code) || *code == RATE_LIMITED)?;
        let CallState::Open { sent, .. } = phone.calling else { return phone.dropped_call.map(|_| ()) };
        let registered_at = self.devices[phone.desktop?].registered_at;
        if code == RATE_LIMITED {
            self.record_problem(
                "calls exceeded the rate limit; lower --calls or raise the relay's --device-rate".into(),
            );
        } else if registered_at.is_some_and(|registered_at| registered_at < sent) {
            self.record_problem(format!("a call was refused with {code} while its desktop was connected"));
            return None;
        }
        self.seen.refused += 1;
        self.devices[index].calling = CallState::Idle;
        self.schedule_call(index, Instant::now() + RETRY_DELAY);
        Some(())
    }
}
