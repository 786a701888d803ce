//! A device's connection state machine: connecting, registration, heartbeats, timeouts and reconnect backoff.

use std::time::Duration;

use serde_json::{Value, json};

/// The timeout for connecting, and for the response to a registration.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// A link that has been silent for longer is dropped when its next heartbeat is due.
const SILENCE_MAX: Duration = Duration::from_secs(45);
/// The backoff resets once a connection has stayed registered for this long.
const STEADY_TIME: Duration = Duration::from_secs(30);

const WAIT_MIN: Duration = Duration::from_millis(100);
/// The maximum delay before the first reconnect. It doubles with each failure, up to [`LAST_WAIT_MAX`].
const FIRST_WAIT_MAX: Duration = Duration::from_millis(500);
const LAST_WAIT_MAX: Duration = Duration::from_secs(30);

/// An operation that a device asks its socket loop to perform.
#[derive(Debug, PartialEq, Eq)]
pub enum SocketAction {
    /// Connect, and report the outcome with [`Link::on_connected`] or [`Link::on_disconnected`].
    Connect,
    Send(String),
    /// Close the connection, and then call [`Link::on_disconnected`].
    Drop,
}

/// The interface through which the socket loop drives a desktop or a phone.
pub trait Device {
    fn relay_link_mut(&mut self) -> &mut Link;

    /// Returns the next action that is due. Call this repeatedly until it returns `None`.
    fn next_action(&mut self, now: Duration) -> Option<SocketAction>;

    /// Returns the time at which to call [`Device::next_action`] again, unless input arrives first.
    fn next_deadline(&self) -> Duration;

    /// Receives a frame. A ping, or part of a frame, is null.
    fn on_frame(&mut self, now: Duration, frame: &Value);
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    Waiting,
    Connecting,
    Open,
    Registering,
    Ready { since: Duration },
}

/// The state of one device's connection to the relay.
#[derive(Debug)]
pub struct Link {
    /// The first frame of every connection, with the resume token once there is one.
    register: Value,
    /// Returns a random number from 0 to 1, for the backoff's jitter.
    chance: fn() -> f64,
    state: State,
    /// The time at which the current state times out, or the next heartbeat is due.
    due: Duration,
    /// When the last byte arrived.
    last_input_at: Duration,
    failures: u32,
}

impl Link {
    /// Creates a link that connects immediately. A phone passes the id of its `desktop`.
    pub fn new(device: &str, desktop: Option<&str>, chance: fn() -> f64) -> Self {
        let mut register = json!({"type": "register", "deviceId": device, "relayProtocolVersion": "1.0"});
        if let Some(desktop) = desktop {
            register["targetDesktopDeviceId"] = desktop.into();
        }
        Self {
            register,
            chance,
            state: State::Waiting,
            due: Duration::ZERO,
            last_input_at: Duration::ZERO,
            failures: 0,
        }
    }

    /// Returns whether the relay has registered the device on this connection.
    pub fn is_registered(&self) -> bool {
        matches!(self.state, State::Ready { .. })
    }

    /// Returns when the last byte arrived.
    #[cfg(test)]
    pub fn last_input_at(&self) -> Duration {
        self.last_input_at
    }

    /// See [`Device::next_deadline`].
    pub fn next_deadline(&self) -> Duration {
        self.due
    }

    /// See [`Device::next_action`].
    pub fn next_action(&mut self, now: Duration) -> Option<SocketAction> {
        if now < self.next_deadline() {
            return None;
        }
        match self.state {
            State::Waiting => {
                self.enter_state(State::Connecting, now + RESPONSE_TIMEOUT);
                Some(SocketAction::Connect)
            }
            State::Open => {
                self.enter_state(State::Registering, now + RESPONSE_TIMEOUT);
                Some(SocketAction::Send(self.register.to_string()))
            }
            State::Ready { .. } if now <= self.last_input_at + SILENCE_MAX => {
                self.due = now + HEARTBEAT_INTERVAL;
                Some(SocketAction::Send(json!({"type": "heartbeat"}).to_string()))
            }
            State::Connecting | State::Registering | State::Ready { .. } => Some(SocketAction::Drop),
        }
    }

    fn enter_state(&mut self, state: State, due: Duration) {
        self.state = state;
        self.due = due;
    }

    /// Records that the socket has connected.
    pub fn on_connected(&mut self, now: Duration) {
        self.enter_state(State::Open, now);
    }

    /// Schedules a reconnect after a connection has ended or failed to open. The delay is random, so that devices that
    /// were disconnected together do not all reconnect at once.
    pub fn on_disconnected(&mut self, now: Duration) {
        if matches!(self.state, State::Ready { since } if now.saturating_sub(since) >= STEADY_TIME) {
            self.failures = 0;
        }
        let longest = LAST_WAIT_MAX.min(FIRST_WAIT_MAX * (1 << self.failures.min(6)));
        self.failures += 1;
        let wait = WAIT_MIN + (longest - WAIT_MIN).mul_f64((self.chance)());
        self.enter_state(State::Waiting, now + wait);
    }

    /// Records that input arrived, and handles the response to a registration. The resume token is kept for later
    /// registrations until the relay rejects it.
    pub fn on_frame(&mut self, now: Duration, frame: &Value) {
        self.last_input_at = now;
        if self.state != State::Registering {
            return;
        }
        if frame["type"] == "registered" || frame["type"] == "resumed" {
            if let Some(token) = frame.get("resumeToken") {
                self.register["resumeToken"] = token.clone();
            }
            self.enter_state(State::Ready { since: now }, now + HEARTBEAT_INTERVAL);
        } else if frame["code"] == "invalidResume"
            && let Some(register) = self.register.as_object_mut()
        {
            register.remove("resumeToken");
        }
    }
}
