//! The single-threaded event loop that connects all devices and runs their scheduled actions.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::io;
use std::time::{Duration, Instant};

use mio::{Events, Poll, Token};

use super::accounts::Account;
use super::device::{CallState, Device, DeviceStats, record_duration};
use super::template::{MessageId, MessageTemplate};
use crate::load::arguments::{CommonArgs, DeviceArgs, Frequency, ServerKind};
use crate::load::consumers::{BufferedConnection, ConnectionStatus};
use crate::load::failure::Failure;
use crate::load::phase_stats::{SLICE, TimelineSampler};
use crate::load::schedule_stats::OVERDUE_GRACE;

/// Maximum connections that are not yet registered, to stay below any server's accept backlog.
const OPENING_MAX: usize = 64;
const BUFFER_BYTES: usize = 256 << 10;
/// How often a phone renews its timeline subscription.
const RENEWAL: Duration = Duration::from_secs(20);
/// Subtracted from poll timeouts, because a poll may oversleep by a millisecond.
const POLL_TIMEOUT_MARGIN: Duration = Duration::from_micros(1500);
/// Flood frames per write, and writes per task.
const FLOOD: [u64; 2] = [200, 64];
const INTEREST: &[u8] =
    br#"{"type":"event","eventType":"chat:timeline-interest","payload":{"appSessionId":"load","active":true}}"#;

/// A scheduled action.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Task {
    /// A phone calls its desktop.
    Call(usize),
    /// A desktop sends a timeline update.
    Update(usize),
    /// An account's first desktop broadcasts an event.
    Broadcast(usize),
    /// A phone renews its timeline subscription, unless it has reconnected since this registration time.
    Subscribe(usize, Instant),
    /// One device drops its connection.
    Drop,
    /// A phone continues flooding.
    Flood(usize),
}

#[derive(Debug)]
pub(super) struct MessageTemplates {
    pub(super) call: MessageTemplate,
    pub(super) reply: MessageTemplate,
    pub(super) update: MessageTemplate,
    pub(super) event: MessageTemplate,
    flood: MessageTemplate,
}

impl MessageTemplates {
    fn new(arguments: &DeviceArgs) -> Self {
        let size = arguments.size;
        Self {
            call: MessageTemplate::new(
                r##"{"type":"rpc.request","id":"#","traceparent":"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01","method":"load","params":"*"@}"##,
                size,
            ),
            reply: MessageTemplate::new(
                r##"{"type":"rpc.response","id":"#",@"final":true,"result":"*"}"##,
                arguments.reply_size,
            ),
            update: MessageTemplate::new(
                r##"{"type":"event","eventType":"chat:timeline-updated","payload":{"appSessionId":"load","threadId":null,@"settlementEpoch":0,"revision":#,"snapshot":"*"}}"##,
                arguments.update_size,
            ),
            event: MessageTemplate::new(
                r##"{"type":"event","eventType":"load","payload":{"number":#,"text":"*"}}"##,
                size,
            ),
            flood: MessageTemplate::new(r##"{"type":"load","number":#,"text":"*"}"##, size),
        }
    }
}

/// An account's latest broadcast event.
#[derive(Debug, Clone, Copy)]
pub(super) struct Broadcast {
    pub(super) number: MessageId,
    pub(super) at: Instant,
    /// The number of devices that have not received it yet.
    pub(super) awaited: usize,
}

/// All simulated devices.
#[derive(Debug)]
pub(super) struct DeviceFleet<'a> {
    common: &'a CommonArgs,
    pub(super) arguments: &'a DeviceArgs,
    accounts: &'a [Account],
    poll: Poll,
    pub(super) devices: Vec<Device>,
    /// Indexed by account.
    pub(super) broadcasts: Vec<Option<Broadcast>>,
    scheduled: BinaryHeap<Reverse<(Instant, Task)>>,
    /// Devices waiting to connect.
    waiting: VecDeque<usize>,
    pub(super) registered: usize,
    pub(super) is_working: bool,
    /// When the working phase ended.
    ended: Option<Instant>,
    /// Samples the rates while a phase is measured.
    pub(super) timeline: Option<TimelineSampler<'a>>,
    pub(super) templates: MessageTemplates,
    buffer: Vec<u8>,
    pub(super) seen: DeviceStats,
    pub(super) problems: Vec<String>,
    pub(super) failure: Option<Failure>,
}

impl<'a> DeviceFleet<'a> {
    /// Creates the devices without connecting them.
    pub(super) fn new(
        common: &'a CommonArgs,
        arguments: &'a DeviceArgs,
        accounts: &'a [Account],
    ) -> Result<Self, Failure> {
        let desktops = arguments.desktops as usize;
        let each = (arguments.desktops + arguments.phones) as usize;
        let device = |index: usize| {
            let account = index / each;
            let within = index % each;
            let phone = within.checked_sub(desktops);
            // An account may have no desktops, as with `--flood`.
            let desktop = phone.map(|phone| index - within + phone.checked_rem(desktops).unwrap_or_default());
            Device::new(account, desktop)
        };
        let devices: Vec<Device> = (0..accounts.len() * each).map(device).collect();

        Ok(Self {
            common,
            arguments,
            accounts,
            poll: Poll::new().map_err(|error| Failure::Local("creating an event loop", error))?,
            broadcasts: vec![None; accounts.len()],
            scheduled: BinaryHeap::new(),
            waiting: (0..devices.len()).collect(),
            devices,
            registered: 0,
            is_working: false,
            ended: None,
            timeline: None,
            templates: MessageTemplates::new(arguments),
            buffer: vec![0; BUFFER_BYTES],
            seen: DeviceStats::new(),
            problems: Vec::new(),
            failure: None,
        })
    }

    pub(super) fn is_target_aep_relay(&self) -> bool {
        self.common.kind == ServerKind::Aep
    }

    // Scheduling

    /// Connects all devices, and waits until they are registered.
    pub(super) fn connect_and_register_all(&mut self) -> Result<(), Failure> {
        let all = self.devices.len();
        let mut last = (0, Instant::now());
        while self.registered < all && !self.is_interrupted() {
            self.run_until(Instant::now() + self.common.stall_timeout / 4, |fleet| fleet.registered == all)?;
            if self.registered > last.0 {
                last = (self.registered, Instant::now());
            } else if last.1.elapsed() > self.common.stall_timeout {
                return Err(Failure::Stuck(format!(
                    "timed out with {} of {all} devices registered; check the relay's log",
                    last.0
                )));
            }
        }
        Ok(())
    }

    /// Schedules every device's first action, staggering periodic ones.
    pub(super) fn schedule_first_actions(&mut self) {
        self.is_working = true;
        let now = Instant::now();
        let arguments = self.arguments;
        let all = self.devices.len() as f64;

        for index in 0..self.devices.len() {
            let share = index as f64 / all;
            let after = |period: f64| now + Duration::from_secs_f64(period * share);
            if !self.devices[index].is_phone() {
                if arguments.updates > 0.0 {
                    self.schedule_task(after(1.0 / arguments.updates), Task::Update(index));
                }
            } else if arguments.flood {
                self.schedule_task(now, Task::Flood(index));
            } else if arguments.calls != Frequency::Never {
                self.schedule_call(index, after(self.call_period().as_secs_f64()));
            }
        }

        if arguments.events != Frequency::Never {
            (0..self.accounts.len()).for_each(|account| self.schedule_task(now, Task::Broadcast(account)));
        }
        if arguments.drops > 0.0 {
            self.schedule_task(now, Task::Drop);
        }
    }

    /// Runs the event loop for `time`.
    pub(super) fn run_for(&mut self, time: Duration) -> Result<(), Failure> {
        self.common.progress.start_next_phase(time);
        self.run_until(Instant::now() + time, |_| false)
    }

    /// Sends what is overdue, and waits for messages in flight. Those that time out count as lost. Returns how
    /// long the calls and broadcasts took to finish.
    pub(super) fn send_overdue_and_await_in_flight(&mut self) -> Result<Duration, Failure> {
        let all = self.devices.len();
        let end = Instant::now();
        self.is_working = false;
        self.ended = Some(end);
        let until = end + self.common.stall_timeout;
        let has_overdue = |fleet: &Self| fleet.scheduled.peek().is_some_and(|Reverse((at, _))| *at < end);
        self.run_until(until, |fleet| {
            fleet.registered == all && !has_overdue(fleet) && fleet.outstanding_messages() == 0
        })?;
        let overrun = end.elapsed();

        if self.arguments.updates > 0.0 {
            // Send a final update, which every phone must receive even if it missed earlier ones.
            self.run_for(2 * super::PAUSE)?;
            (0..all).for_each(|index| self.send_update(index, Instant::now()));
            self.run_until(until, |fleet| fleet.outdated_phone_count() == 0)?;
            self.seen.tally.lost += self.outdated_phone_count();
        }
        self.seen.tally.lost += self.outstanding_messages();
        Ok(overrun)
    }

    /// Returns the number of unanswered calls plus outstanding deliveries of broadcasts.
    fn outstanding_messages(&self) -> u64 {
        let calls = self.devices.iter().filter(|device| device.has_open_call()).count();
        (calls + self.broadcasts.iter().flatten().map(|broadcast| broadcast.awaited).sum::<usize>()) as u64
    }

    /// Returns the fewest updates that any phone received.
    pub(super) fn fewest_updates_received(&self) -> u64 {
        let phones = self.devices.iter().filter(|device| device.is_phone());
        phones.map(|phone| phone.updates_seen).min().unwrap_or_default()
    }

    /// Returns the number of phones without the newest update.
    fn outdated_phone_count(&self) -> u64 {
        let is_behind = |phone: &&Device| {
            let newest = phone.desktop.and_then(|desktop| self.devices[desktop].updates.back());
            newest.is_some_and(|(newest, _)| phone.last_update.is_none_or(|(last_update, _)| last_update < *newest))
        };
        self.devices.iter().filter(is_behind).count() as u64
    }

    /// Runs the event loop until the time `until`, or until `done`.
    fn run_until(&mut self, until: Instant, done: impl Fn(&Self) -> bool) -> Result<(), Failure> {
        let mut events = Events::with_capacity(1024);
        let began = Instant::now();
        while !done(self) && !self.is_interrupted() {
            let now = Instant::now();
            if now >= until {
                break;
            }

            self.show_progress((now - began).as_secs_f64() / (until - began).as_secs_f64());
            self.open_more_connections()?;
            while let Some(Reverse((at, task))) = self.scheduled.peek().copied().filter(|Reverse((at, _))| *at <= now) {
                self.scheduled.pop();
                self.run_task(at, task);
            }
            if let Some(timeline) = &mut self.timeline {
                timeline.sample(self.seen.sent, self.seen.tally.delivered);
            }

            let next = self.scheduled.peek().map_or(until, |Reverse((at, _))| until.min(*at));
            let sleep = next.saturating_duration_since(Instant::now()).saturating_sub(POLL_TIMEOUT_MARGIN).min(SLICE);
            match self.poll.poll(&mut events, Some(sleep)) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                    return Err(Failure::Local("polling", error));
                }
                _ => {}
            }

            events.iter().for_each(|event| self.on_ready(event.token().0, event.is_read_closed()));
            if let Some(failure) = self.failure.take() {
                return Err(failure);
            }
        }
        Ok(())
    }

    /// Updates the progress bar with `share` or, outside the working phase, the fraction of registered devices.
    fn show_progress(&self, share: f64) {
        let registered = self.registered;
        let all = self.devices.len();
        let share = if self.is_working { share } else { registered as f64 / all as f64 };
        let delivered = self.seen.tally.delivered;
        self.common.progress.update(share, || format!("devices {registered} of {all}, deliveries {delivered}"));
    }

    pub(super) fn is_interrupted(&self) -> bool {
        self.common.is_interrupted()
    }

    pub(super) fn schedule_task(&mut self, at: Instant, task: Task) {
        self.scheduled.push(Reverse((at, task)));
    }

    pub(super) fn schedule_call(&mut self, phone: usize, at: Instant) {
        if (self.is_working || self.ended.is_some()) && self.arguments.calls != Frequency::Never {
            self.devices[phone].calling = CallState::Due(at);
            self.devices[phone].scheduled_at = Instant::now();
            self.schedule_task(at, Task::Call(phone));
        }
    }

    /// Returns whether a message that is due `at` may be sent now. If it is too late for that, counts the message and
    /// its successors, which follow every `period`, as not sent. A zero period means that there is no schedule.
    fn may_send_or_count_as_unsent(&mut self, at: Instant, period: Duration) -> bool {
        let Some(end) = self.ended.filter(|end| at < *end && !period.is_zero()) else { return self.is_working };
        let is_in_time = end.elapsed() < OVERDUE_GRACE;
        if !is_in_time {
            self.seen.not_sent += (end - at).div_duration_f64(period).ceil() as u64;
        }
        is_in_time
    }

    /// Returns the interval between an account's broadcasts.
    fn broadcast_period(&self) -> Duration {
        match self.arguments.events {
            Frequency::PerSecond(rate) => Duration::from_secs_f64(1.0 / rate),
            _ => Duration::ZERO,
        }
    }

    /// Returns the interval between one phone's calls.
    pub(super) fn call_period(&self) -> Duration {
        let phones = self.accounts.len() as f64 * f64::from(self.arguments.phones);
        match self.arguments.calls {
            Frequency::PerSecond(rate) => Duration::from_secs_f64(phones / rate),
            _ => Duration::ZERO,
        }
    }

    fn run_task(&mut self, at: Instant, task: Task) {
        match task {
            Task::Call(phone) => self.send_call(phone, at),
            Task::Subscribe(phone, registered_at) if self.devices[phone].registered_at == Some(registered_at) => {
                self.send_from_device(phone, |_, out| {
                    crate::load::decode::websocket::push_masked_text_frame(out, INTEREST)
                });
                self.schedule_task(at + RENEWAL, task);
            }
            Task::Update(desktop) if self.is_working => {
                self.send_update(desktop, at);
                self.schedule_task(at + Duration::from_secs_f64(1.0 / self.arguments.updates), task);
            }
            Task::Broadcast(account) => self.broadcast_from_desktop(account, at),
            Task::Drop if self.is_working => {
                self.disconnect_one_device();
                self.schedule_task(at + Duration::from_secs_f64(1.0 / self.arguments.drops), task);
            }
            Task::Flood(phone) if self.is_working => self.send_flood_frames(phone),
            _ => {}
        }
    }

    // Sending

    fn send_from_device(&mut self, index: usize, write: impl FnOnce(&mut MessageTemplates, &mut Vec<u8>)) {
        if let Some(link) = &mut self.devices[index].link {
            write(&mut self.templates, &mut link.out);
            // An error recurs on the socket's next readiness event.
            let _reported_later = link.flush();
        }
    }

    fn send_call(&mut self, phone: usize, at: Instant) {
        let device = &self.devices[phone];
        let is_due = device.calling == CallState::Due(at) && device.registered_at.is_some();
        if !is_due || !self.may_send_or_count_as_unsent(at, self.call_period()) {
            return;
        }
        let device = &mut self.devices[phone];
        let number = device.next_message_id(phone);
        let sent = Instant::now();
        device.calling = CallState::Open { number, due: at, sent };
        self.seen.sent += 1;
        if self.arguments.calls != Frequency::Always {
            record_duration(&mut self.seen.send_delay, sent - at.max(device.scheduled_at));
        }
        self.send_from_device(phone, |templates, out| templates.call.push_frame(out, number, b""));
    }

    fn send_update(&mut self, desktop: usize, due: Instant) {
        let device = &mut self.devices[desktop];
        let now = Instant::now();
        if device.registered_at.is_none() {
            return;
        }
        let Some(authorization) = device.authorization.clone() else { return };

        let number = device.next_message_id(desktop);
        device.record_update(number, now);
        // The final update is a check, and no part of the load.
        self.seen.updates_sent += u64::from(self.is_working);
        self.seen.sent += 1;
        record_duration(&mut self.seen.send_delay, now - due);
        self.send_from_device(desktop, |templates, out| templates.update.push_frame(out, number, &authorization));
    }

    fn broadcast_from_desktop(&mut self, account: usize, at: Instant) {
        let each = self.devices.len() / self.accounts.len();
        let desktop = account * each;
        if self.broadcasts[account].is_some_and(|broadcast| broadcast.awaited > 0) {
            // `on_event` schedules the next broadcast once all devices have this one.
            return;
        }
        if !self.may_send_or_count_as_unsent(at, self.broadcast_period()) {
            return;
        }
        let number = self.devices[desktop].next_message_id(desktop);
        self.broadcasts[account] = Some(Broadcast { number, at, awaited: each - 1 });
        self.seen.events_sent += 1;
        self.seen.sent += 1;
        self.send_from_device(desktop, |templates, out| templates.event.push_frame(out, number, b""));
    }

    /// Sends flood frames until the socket is full or the `FLOOD` budget is spent.
    fn send_flood_frames(&mut self, phone: usize) {
        let [frames, times] = FLOOD;
        for _ in 0..times {
            if self.devices[phone].link.as_ref().is_none_or(|link| !link.out.is_empty()) {
                return;
            }
            self.seen.sent += frames;
            self.send_from_device(phone, |templates, out| {
                (0..frames).for_each(|count| templates.flood.push_frame(out, MessageId { device: phone, count }, b""));
            });
        }
        self.schedule_task(Instant::now(), Task::Flood(phone));
    }

    // Connections

    fn open_more_connections(&mut self) -> Result<(), Failure> {
        let connected = self.devices.len() - self.waiting.len();
        for _ in (connected - self.registered)..OPENING_MAX {
            let Some(index) = self.waiting.pop_front() else { break };
            self.connect_device(index)?;
        }
        Ok(())
    }

    fn connect_device(&mut self, index: usize) -> Result<(), Failure> {
        let id = |index: usize| {
            let device = &self.devices[index];
            let each = self.devices.len() / self.accounts.len();
            &self.accounts[device.account].devices[index % each]
        };
        let device = &self.devices[index];
        let mut first = format!(r#"{{"type":"register","deviceId":"{}","relayProtocolVersion":"1.0""#, id(index));
        if let Some(desktop) = device.desktop
            && self.arguments.desktops > 0
        {
            first.push_str(&format!(r#","targetDesktopDeviceId":"{}""#, id(desktop)));
        }
        if let Some(token) = &device.resume_token {
            first.push_str(&format!(r#","resumeToken":"{token}""#));
        }
        first.push('}');
        let target = &self.accounts[device.account].target;
        let begun = target.device_handshake(if device.is_phone() { "mobile" } else { "desktop" }, first);
        let link = BufferedConnection::connect(target, begun, None, self.poll.registry(), Token(index));
        let device = &mut self.devices[index];
        device.began = Instant::now();
        device.link = Some(link.map_err(|error| target.connection_failure(error))?);
        Ok(())
    }

    fn disconnect_one_device(&mut self) {
        self.seen.drops += 1;
        // A prime stride spreads the drops over all devices.
        let index = (self.seen.drops as usize).wrapping_mul(7919) % self.devices.len();
        let device = &mut self.devices[index];
        if device.registered_at.take().is_none() {
            return;
        }
        if let CallState::Open { number, .. } = std::mem::replace(&mut device.calling, CallState::Idle) {
            device.dropped_call = Some(number);
        }
        device.link = None;
        device.authorization = None;
        device.last_update = None;
        self.registered -= 1;
        self.waiting.push_back(index);
    }

    fn on_ready(&mut self, index: usize, closed: bool) {
        let Some(mut link) = self.devices[index].link.take() else { return };
        let mut buffer = std::mem::take(&mut self.buffer);
        let mut replies = Vec::new();
        let status = link.on_ready(closed, &mut buffer, &mut |message| self.on_message(index, message, &mut replies));
        self.buffer = buffer;
        link.out.append(&mut replies);

        let why = match (status, link.flush()) {
            (Ok(ConnectionStatus::Open), Ok(())) => {
                let device = &mut self.devices[index];
                if device.registered_at.is_some() {
                    link.mark_open();
                }
                device.link = Some(link);
                if self.arguments.flood {
                    self.run_task(Instant::now(), Task::Flood(index));
                }
                return;
            }
            (Ok(ConnectionStatus::Ended(why) | ConnectionStatus::Broken(why)), _) => why,
            (Ok(ConnectionStatus::Failed(failure)), _) => failure.to_string(),
            (Err(error), _) | (_, Err(error)) => error.to_string(),
        };

        self.record_problem(format!("the server ended a device's connection: {why}"));
        if self.devices[index].registered_at.take().is_none() {
            self.failure.get_or_insert(Failure::Stuck(format!("a device was not registered: {}", self.problems[0])));
        } else {
            self.registered -= 1;
        }
        self.seen.tally.damaged += 1;
    }
}
