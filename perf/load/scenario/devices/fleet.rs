//! All devices of a run, in one thread: they connect, do what is due, and answer what comes (`hearing.rs`).

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mio::{Events, Poll, Token};

use super::accounts::Account;
use super::device::{Calling, Device, Seen, record};
use super::text::{Number, Text};
use crate::load::arguments::{Common, DeviceArgs, Frequency, Kind};
use crate::load::consumers::{Link, Turn};
use crate::load::failure::Failure;

/// Connections that are not registered yet, at a time: below every server's accept backlog.
const OPENING_MAX: usize = 64;
/// Bytes read at a time.
const BUFFER_BYTES: usize = 256 << 10;
/// How often a phone says what it shows.
const RENEWAL: Duration = Duration::from_secs(20);
/// How long nothing is to be polled for: a poll may sleep a millisecond longer than it is told.
const SLEEP_LEAST: Duration = Duration::from_micros(1500);
/// Frames of a flood that are written at once, and how often in one turn.
const FLOOD: [u64; 2] = [200, 64];
const INTEREST: &[u8] =
    br#"{"type":"event","eventType":"chat:timeline-interest","payload":{"appSessionId":"load","active":true}}"#;

/// What is to be done at some time, and by whom.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Task {
    /// A phone calls its desktop.
    Call(usize),
    /// A desktop has something new of its session.
    Update(usize),
    /// An account's first desktop tells all others something.
    Tell(usize),
    /// A phone says what it shows, if it is registered since then.
    Show(usize, Instant),
    /// Some device loses its connection.
    Drop,
    /// A phone goes on with its flood.
    Flood(usize),
}

/// What devices say.
#[derive(Debug)]
pub(super) struct Texts {
    pub(super) call: Text,
    pub(super) reply: Text,
    pub(super) update: Text,
    pub(super) event: Text,
    flood: Text,
}

impl Texts {
    fn new(arguments: &DeviceArgs) -> Self {
        let size = arguments.size;
        Self {
            call: Text::new(
                r##"{"type":"rpc.request","id":"#","traceparent":"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01","method":"load","params":"*"@}"##,
                size,
            ),
            reply: Text::new(r##"{"type":"rpc.response","id":"#",@"final":true,"result":"*"}"##, arguments.reply_size),
            update: Text::new(
                r##"{"type":"event","eventType":"chat:timeline-updated","payload":{"appSessionId":"load","threadId":null,@"settlementEpoch":0,"revision":#,"snapshot":"*"}}"##,
                arguments.update_size,
            ),
            event: Text::new(r##"{"type":"event","eventType":"load","payload":{"number":#,"text":"*"}}"##, size),
            flood: Text::new(r##"{"type":"load","number":#,"text":"*"}"##, size),
        }
    }
}

/// An event of an account that is told to all its devices.
#[derive(Debug, Clone, Copy)]
pub(super) struct Told {
    pub(super) number: Number,
    pub(super) at: Instant,
    /// Who has not heard it yet.
    pub(super) awaited: usize,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Fleet<'a> {
    common: &'a Common,
    pub(super) arguments: &'a DeviceArgs,
    accounts: &'a [Account],
    poll: Poll,
    pub(super) devices: Vec<Device>,
    /// By account.
    pub(super) told: Vec<Option<Told>>,
    agenda: BinaryHeap<Reverse<(Instant, Task)>>,
    /// Devices that are to be connected.
    waiting: VecDeque<usize>,
    pub(super) registered: usize,
    pub(super) is_working: bool,
    pub(super) texts: Texts,
    buffer: Vec<u8>,
    pub(super) seen: Seen,
    pub(super) troubles: Vec<String>,
    pub(super) failure: Option<Failure>,
}

impl<'a> Fleet<'a> {
    /// Nobody is connected yet.
    pub(super) fn new(common: &'a Common, arguments: &'a DeviceArgs, accounts: &'a [Account]) -> Result<Self, Failure> {
        let (desktops, each) = (arguments.desktops as usize, (arguments.desktops + arguments.phones) as usize);
        let device = |place: usize| {
            let (account, within) = (place / each, place % each);
            let phone = within.checked_sub(desktops);
            // A flood has nobody to go to.
            let desktop = phone.map(|phone| place - within + phone.checked_rem(desktops).unwrap_or_default());
            Device::new(account, desktop)
        };
        let devices: Vec<Device> = (0..accounts.len() * each).map(device).collect();
        Ok(Self {
            common,
            arguments,
            accounts,
            poll: Poll::new().map_err(|error| Failure::Local("creating an event loop", error))?,
            told: vec![None; accounts.len()],
            agenda: BinaryHeap::new(),
            waiting: (0..devices.len()).collect(),
            devices,
            registered: 0,
            is_working: false,
            texts: Texts::new(arguments),
            buffer: vec![0; BUFFER_BYTES],
            seen: Seen::new(),
            troubles: Vec::new(),
            failure: None,
        })
    }

    pub(super) fn is_relay(&self) -> bool {
        self.common.kind == Kind::Aep
    }

    // ── what happens when ──

    /// Connects all devices, and waits until they are registered.
    pub(super) fn register(&mut self) -> Result<(), Failure> {
        let all = self.devices.len();
        let mut last = (0, Instant::now());
        while self.registered < all && !self.is_interrupted() {
            self.work(Instant::now() + self.common.patience / 4, |fleet| fleet.registered == all)?;
            if self.registered > last.0 {
                last = (self.registered, Instant::now());
            } else if last.1.elapsed() > self.common.patience {
                return Err(Failure::Stuck(format!(
                    "timed out with {} of {all} devices registered; check the relay's log",
                    last.0
                )));
            }
        }
        Ok(())
    }

    /// Everybody begins with what is to be done, one behind the other where it is done at a rate.
    pub(super) fn begin(&mut self) {
        self.is_working = true;
        let now = Instant::now();
        let (arguments, all) = (self.arguments, self.devices.len() as f64);
        for place in 0..self.devices.len() {
            let share = place as f64 / all;
            let after = |period: f64| now + Duration::from_secs_f64(period * share);
            if !self.devices[place].is_phone() {
                if arguments.updates > 0.0 {
                    self.plan(after(1.0 / arguments.updates), Task::Update(place));
                }
            } else if arguments.flood {
                self.plan(now, Task::Flood(place));
            } else if arguments.calls != Frequency::Never {
                self.plan_call(place, after(self.call_period().as_secs_f64()));
            }
        }
        if arguments.events != Frequency::Never {
            (0..self.accounts.len()).for_each(|account| self.plan(now, Task::Tell(account)));
        }
        if arguments.drops > 0.0 {
            self.plan(now, Task::Drop);
        }
    }

    /// Goes on for so long.
    pub(super) fn go_on(&mut self, time: Duration) -> Result<(), Failure> {
        self.common.progress.next(time);
        self.work(Instant::now() + time, |_| false)
    }

    /// Nothing new is begun; waits until what was is over. What still is not, is lost.
    pub(super) fn finish(&mut self) -> Result<(), Failure> {
        self.is_working = false;
        let all = self.devices.len();
        let until = Instant::now() + self.common.patience;
        self.work(until, |fleet| fleet.registered == all && fleet.unheard() == 0)?;
        if self.arguments.updates > 0.0 {
            // Whoever shows a session now gets its newest state, which some may have missed.
            self.go_on(2 * super::PAUSE)?;
            (0..all).for_each(|place| self.update(place, Instant::now()));
            self.work(until, |fleet| fleet.behind() == 0)?;
            self.seen.tally.lost += self.behind();
        }
        self.seen.tally.lost += self.unheard();
        Ok(())
    }

    /// Calls without a reply, and devices that have not heard the last event.
    fn unheard(&self) -> u64 {
        let calls = self.devices.iter().filter(|device| device.is_calling()).count();
        (calls + self.told.iter().flatten().map(|told| told.awaited).sum::<usize>()) as u64
    }

    /// The updates of the phone that got fewest.
    pub(super) fn slowest(&self) -> u64 {
        let phones = self.devices.iter().filter(|device| device.is_phone());
        phones.map(|phone| phone.updates_seen).min().unwrap_or_default()
    }

    /// Phones that do not have the newest update.
    fn behind(&self) -> u64 {
        let is_behind = |phone: &&Device| {
            let newest = phone.desktop.and_then(|desktop| self.devices[desktop].updates.back());
            newest.is_some_and(|(newest, _)| phone.shown.is_none_or(|(shown, _)| shown < *newest))
        };
        self.devices.iter().filter(is_behind).count() as u64
    }

    /// Does what is due and hears what comes, until then or until it is `done`.
    fn work(&mut self, until: Instant, done: impl Fn(&Self) -> bool) -> Result<(), Failure> {
        let mut events = Events::with_capacity(1024);
        let began = Instant::now();
        while !done(self) && !self.is_interrupted() {
            let now = Instant::now();
            if now >= until {
                break;
            }
            self.show((now - began).as_secs_f64() / (until - began).as_secs_f64());
            self.open_more()?;
            while let Some(Reverse((at, task))) = self.agenda.peek().copied().filter(|Reverse((at, _))| *at <= now) {
                self.agenda.pop();
                self.carry_out(at, task);
            }
            let next = self.agenda.peek().map_or(until, |Reverse((at, _))| until.min(*at));
            let sleep = next.saturating_duration_since(Instant::now()).saturating_sub(SLEEP_LEAST);
            match self.poll.poll(&mut events, Some(sleep)) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                    return Err(Failure::Local("polling", error));
                }
                _ => {}
            }
            events.iter().for_each(|event| self.turn(event.token().0, event.is_read_closed()));
            if let Some(failure) = self.failure.take() {
                return Err(failure);
            }
        }
        Ok(())
    }

    /// Has the terminal show how far it is; until all are registered it is their number that counts, and not the time.
    fn show(&self, share: f64) {
        let (registered, all) = (self.registered, self.devices.len());
        let share = if self.is_working { share } else { registered as f64 / all as f64 };
        let delivered = self.seen.tally.delivered;
        self.common.progress.tell(share, || format!("devices {registered} of {all}, deliveries {delivered}"));
    }

    pub(super) fn is_interrupted(&self) -> bool {
        self.common.interrupted.load(Ordering::SeqCst)
    }

    pub(super) fn plan(&mut self, at: Instant, task: Task) {
        self.agenda.push(Reverse((at, task)));
    }

    pub(super) fn plan_call(&mut self, phone: usize, at: Instant) {
        if self.is_working && self.arguments.calls != Frequency::Never {
            self.devices[phone].calling = Calling::Due(at);
            self.plan(at, Task::Call(phone));
        }
    }

    /// From one call of a phone to its next.
    pub(super) fn call_period(&self) -> Duration {
        let phones = self.accounts.len() as f64 * f64::from(self.arguments.phones);
        match self.arguments.calls {
            Frequency::PerSecond(rate) => Duration::from_secs_f64(phones / rate),
            _ => Duration::ZERO,
        }
    }

    fn carry_out(&mut self, at: Instant, task: Task) {
        match task {
            Task::Call(phone) => self.call(phone, at),
            Task::Show(phone, since) if self.devices[phone].since == Some(since) => {
                self.say(phone, |_, out| crate::load::decode::websocket::push_text(out, INTEREST));
                self.plan(at + RENEWAL, task);
            }
            Task::Update(desktop) if self.is_working => {
                self.update(desktop, at);
                self.plan(at + Duration::from_secs_f64(1.0 / self.arguments.updates), task);
            }
            Task::Tell(account) if self.is_working => self.tell(account, at),
            Task::Drop if self.is_working => {
                self.drop_one();
                self.plan(at + Duration::from_secs_f64(1.0 / self.arguments.drops), task);
            }
            Task::Flood(phone) if self.is_working => self.flood(phone),
            _ => {}
        }
    }

    // ── saying ──

    fn say(&mut self, place: usize, write: impl FnOnce(&mut Texts, &mut Vec<u8>)) {
        if let Some(link) = &mut self.devices[place].link {
            write(&mut self.texts, &mut link.out);
            // An error comes again with the next event of the socket.
            let _told_later = link.flush();
        }
    }

    fn call(&mut self, phone: usize, at: Instant) {
        let device = &mut self.devices[phone];
        if device.calling != Calling::Due(at) || device.since.is_none() || !self.is_working {
            return;
        }
        let (number, sent) = (device.next_number(phone), Instant::now());
        device.calling = Calling::Open { number, due: at, sent };
        self.seen.sent += 1;
        if self.arguments.calls != Frequency::Always {
            record(&mut self.seen.own_lag, sent - at);
        }
        self.say(phone, |texts, out| texts.call.push(out, number, b""));
    }

    fn update(&mut self, desktop: usize, due: Instant) {
        let (device, now) = (&mut self.devices[desktop], Instant::now());
        let Some(authorization) = device.authorization.clone().filter(|_| device.since.is_some()) else { return };
        let number = device.next_number(desktop);
        device.remember_update(number, now);
        self.seen.sent += 1;
        record(&mut self.seen.own_lag, now - due);
        self.say(desktop, |texts, out| texts.update.push(out, number, &authorization));
    }

    fn tell(&mut self, account: usize, at: Instant) {
        let each = self.devices.len() / self.accounts.len();
        let desktop = account * each;
        if self.told[account].is_some_and(|told| told.awaited > 0) {
            // It is told when all have heard the last.
            return;
        }
        let number = self.devices[desktop].next_number(desktop);
        self.told[account] = Some(Told { number, at, awaited: each - 1 });
        self.seen.sent += 1;
        self.say(desktop, |texts, out| texts.event.push(out, number, b""));
    }

    /// Sends on until the socket is full, or for long enough.
    fn flood(&mut self, phone: usize) {
        let [frames, times] = FLOOD;
        for _ in 0..times {
            if self.devices[phone].link.as_ref().is_none_or(|link| !link.out.is_empty()) {
                return;
            }
            self.seen.sent += frames;
            self.say(phone, |texts, out| {
                (0..frames).for_each(|count| texts.flood.push(out, Number { device: phone, count }, b""));
            });
        }
        self.plan(Instant::now(), Task::Flood(phone));
    }

    // ── connections ──

    fn open_more(&mut self) -> Result<(), Failure> {
        let connected = self.devices.len() - self.waiting.len();
        for _ in (connected - self.registered)..OPENING_MAX {
            let Some(place) = self.waiting.pop_front() else { break };
            self.connect(place)?;
        }
        Ok(())
    }

    fn connect(&mut self, place: usize) -> Result<(), Failure> {
        let id = |place: usize| {
            let device = &self.devices[place];
            let each = self.devices.len() / self.accounts.len();
            &self.accounts[device.account].devices[place % each]
        };
        let device = &self.devices[place];
        let mut first = format!(r#"{{"type":"register","deviceId":"{}","relayProtocolVersion":"1.0""#, id(place));
        if let Some(desktop) = device.desktop.filter(|_| self.arguments.desktops > 0) {
            first.push_str(&format!(r#","targetDesktopDeviceId":"{}""#, id(desktop)));
        }
        if let Some(token) = &device.resume_token {
            first.push_str(&format!(r#","resumeToken":"{token}""#));
        }
        first.push('}');
        let target = &self.accounts[device.account].target;
        let begun = target.device(if device.is_phone() { "mobile" } else { "desktop" }, first);
        let link = Link::begin(target, begun, false, self.poll.registry(), Token(place));
        let device = &mut self.devices[place];
        device.began = Instant::now();
        device.link = Some(link.map_err(|error| target.absent(error))?);
        Ok(())
    }

    fn drop_one(&mut self) {
        self.seen.drops += 1;
        // Far apart, and all in the end.
        let place = (self.seen.drops as usize).wrapping_mul(7919) % self.devices.len();
        let device = &mut self.devices[place];
        if device.since.take().is_none() {
            return;
        }
        if let Calling::Open { number, .. } = std::mem::replace(&mut device.calling, Calling::Not) {
            device.dropped_call = Some(number);
        }
        (device.link, device.authorization, device.shown) = (None, None, None);
        self.registered -= 1;
        self.waiting.push_back(place);
    }

    fn turn(&mut self, place: usize, closed: bool) {
        let Some(mut link) = self.devices[place].link.take() else { return };
        let (mut buffer, mut replies) = (std::mem::take(&mut self.buffer), Vec::new());
        let turn = link.turn(closed, &mut buffer, &mut |said| self.hear(place, said, &mut replies));
        self.buffer = buffer;
        link.out.append(&mut replies);
        let why = match (turn, link.flush()) {
            (Ok(Turn::On), Ok(())) => {
                let device = &mut self.devices[place];
                if device.since.is_some() {
                    link.mark_open();
                }
                device.link = Some(link);
                if self.arguments.flood {
                    self.carry_out(Instant::now(), Task::Flood(place));
                }
                return;
            }
            (Ok(Turn::Ended(why) | Turn::Broken(why)), _) => why,
            (Ok(Turn::Failed(failure)), _) => failure.to_string(),
            (Err(error), _) | (_, Err(error)) => error.to_string(),
        };
        self.trouble(format!("the server ended a device's connection: {why}"));
        if self.devices[place].since.take().is_none() {
            self.failure.get_or_insert(Failure::Stuck(format!("a device was not registered: {}", self.troubles[0])));
        }
        self.registered -= 1;
        self.seen.tally.damaged += 1;
    }
}
