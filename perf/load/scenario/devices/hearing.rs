//! Verifies the messages that devices receive. Each must match a template exactly or be a valid frame from the relay.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::device::{Calling, record};
use super::fleet::{Fleet, Task};
use super::text::Number;
use crate::load::arguments::Frequency;
use crate::load::decode::Said;

/// Maximum distinct problems listed in the report.
const TROUBLES_MAX: usize = 5;
/// The delay before retrying a refused call.
const AGAIN: Duration = Duration::from_millis(50);
/// The error codes for a desktop that is offline, reconnecting or was disconnected during the call.
const AWAY: [i64; 2] = [-32010, -32011];
/// The error code for exceeding the rate limit.
const LIMITED: i64 = -32028;

impl Fleet<'_> {
    pub(super) fn trouble(&mut self, what: String) {
        if self.troubles.len() < TROUBLES_MAX && !self.troubles.contains(&what) {
            self.troubles.push(what);
        }
    }

    /// Handles a message for the device at `place`, and appends any reply to `replies`.
    pub(super) fn hear(&mut self, place: usize, said: Said<'_>, replies: &mut Vec<u8>) {
        match said {
            Said::Event(text, _) if self.understand(place, text, replies).is_none() => {
                self.seen.tally.damaged += 1;
                let beginning = String::from_utf8_lossy(text.get(..200).unwrap_or(text)).into_owned();
                self.trouble(format!("a device received an unexpected message: {beginning}"));
            }
            Said::Goodbye(reason) => self.trouble(format!("the server closed a connection: {reason}")),
            Said::Refused(status, answer) => {
                self.trouble(format!("a device's connection was refused with {status}: {answer}"))
            }
            _ => {}
        }
    }

    /// Handles a text message. Returns `None` if it is invalid.
    fn understand(&mut self, place: usize, text: &[u8], replies: &mut Vec<u8>) -> Option<()> {
        if let Some((number, route)) = self.texts.call.read(text) {
            return self.on_call(place, number, route, replies);
        }
        if let Some((number, b"")) = self.texts.reply.read(text) {
            return self.on_reply(place, number);
        }
        if let Some((number, b"")) = self.texts.update.read(text) {
            return self.on_update(place, number);
        }
        if let Some((number, b"")) = self.texts.event.read(text) {
            return self.on_event(place, number);
        }
        self.on_frame(place, &serde_json::from_slice(text).ok()?)
    }

    fn on_call(&mut self, place: usize, number: Number, route: &[u8], replies: &mut Vec<u8>) -> Option<()> {
        let phone = self.devices.get_mut(number.device).filter(|phone| phone.desktop == Some(place))?;
        if phone.heard >= number.count {
            self.seen.tally.duplicated += 1;
        }
        phone.heard = number.count;
        let route = if self.is_relay() { [route.strip_prefix(b",\"route\":")?, b","].concat() } else { Vec::new() };
        let route = if route.is_empty() { route } else { [b"\"route\":", &route[..]].concat() };
        self.texts.reply.push(replies, number, &route);
        Some(())
    }

    fn on_reply(&mut self, place: usize, number: Number) -> Option<()> {
        let phone = &mut self.devices[place];
        match phone.calling {
            Calling::Open { number: open, due, .. } if open == number => {
                phone.calling = Calling::Not;
                let now = Instant::now();
                record(&mut self.seen.latency, now - due);
                self.seen.tally.delivered += 1;
                let next = if self.arguments.calls == Frequency::Always { now } else { due + self.call_period() };
                self.plan_call(place, next);
            }
            _ if phone.dropped_call == Some(number) => phone.dropped_call = None,
            _ if number.device == place => self.seen.tally.duplicated += 1,
            _ => return None,
        }
        Some(())
    }

    fn on_update(&mut self, place: usize, number: Number) -> Option<()> {
        let now = Instant::now();
        let phone = self.devices.get(place).filter(|phone| phone.desktop == Some(number.device))?;
        match phone.shown {
            Some((last, _)) if last == number.count => self.seen.tally.duplicated += 1,
            Some((last, _)) if last > number.count => self.seen.tally.out_of_order += 1,
            Some((_, at)) if self.is_working => {
                record(&mut self.seen.lateness, (now - at).saturating_sub(super::PAUSE));
                record(&mut self.seen.outdated, self.devices[number.device].outdated(number.count, now));
            }
            _ => {}
        }
        self.seen.tally.delivered += 1;
        let phone = &mut self.devices[place];
        phone.shown = Some((number.count, now));
        phone.updates_seen += 1;
        Some(())
    }

    fn on_event(&mut self, place: usize, number: Number) -> Option<()> {
        let device = &mut self.devices[place];
        let told = self.told.get_mut(device.account)?.as_mut().filter(|told| told.number == number)?;
        if device.told == number.count {
            self.seen.tally.duplicated += 1;
            return Some(());
        }
        device.told = number.count;
        told.awaited = told.awaited.checked_sub(1)?;
        self.seen.tally.delivered += 1;
        let now = Instant::now();
        record(&mut self.seen.latency, now.saturating_duration_since(told.at));
        if told.awaited == 0 {
            let next = match self.arguments.events {
                Frequency::PerSecond(rate) => told.at + Duration::from_secs_f64(1.0 / rate),
                _ => now,
            };
            let account = device.account;
            self.plan(next, Task::Tell(account));
        }
        Some(())
    }

    // Frames that the relay generates

    fn on_frame(&mut self, place: usize, frame: &Value) -> Option<()> {
        let payload = &frame["payload"];
        match (frame["type"].as_str()?, frame["eventType"].as_str()) {
            ("registered" | "resumed", _) => self.on_registered(place, frame),
            ("rpc.response", _) => self.on_refusal(place, frame),
            ("event", Some("device-status")) => {
                let id = payload["deviceId"].as_str()?.rsplit('-').next()?;
                let other = self.devices.get(usize::from_str_radix(id, 16).ok()?)?;
                (other.account == self.devices[place].account && !other.is_phone()).then_some(())
            }
            ("event", Some("chat:timeline-interest-updated")) if !self.devices[place].is_phone() => {
                let generation = payload["authorizationGeneration"].as_str()?;
                let member = format!(r#""authorizationGeneration":"{generation}","#).into_bytes();
                self.devices[place].authorization = payload["active"].as_bool()?.then_some(member);
                Some(())
            }
            // `aep-forward` passes a phone's subscription to the desktop unchanged.
            ("event", Some("chat:timeline-interest")) if !self.is_relay() => Some(()),
            _ => None,
        }
    }

    fn on_registered(&mut self, place: usize, frame: &Value) -> Option<()> {
        let (is_relay, shows) = (self.is_relay(), self.arguments.updates > 0.0);
        let (device, now) = (&mut self.devices[place], Instant::now());
        if device.since.replace(now).is_some() {
            return None;
        }
        if let Some(token) = frame["resumeToken"].as_str() {
            device.resume_token = Some(token.to_owned());
        }
        record(&mut self.seen.registering, now - device.began);
        self.registered += 1;
        if device.is_phone() {
            self.plan_call(place, now);
            if shows && is_relay {
                self.plan(now, Task::Show(place, now));
            }
        } else if !is_relay {
            device.authorization = Some(Vec::new());
        }
        Some(())
    }

    /// Handles a call's error reply, which is valid only if the desktop was away or the rate limit was exceeded.
    fn on_refusal(&mut self, place: usize, frame: &Value) -> Option<()> {
        let phone = &self.devices[place];
        let code = frame["error"]["code"].as_i64().filter(|code| AWAY.contains(code) || *code == LIMITED)?;
        let Calling::Open { sent, .. } = phone.calling else { return phone.dropped_call.map(|_| ()) };
        let since = self.devices[phone.desktop?].since;
        if code == LIMITED {
            self.trouble("calls exceeded the rate limit; lower --calls or raise the relay's --device-rate".into());
        } else if since.is_some_and(|since| since < sent) {
            self.trouble(format!("a call was refused with {code} while its desktop was connected"));
            return None;
        }
        self.seen.refused += 1;
        self.devices[place].calling = Calling::Not;
        self.plan_call(place, Instant::now() + AGAIN);
        Some(())
    }
}
