//! A device's link to the relay: when to connect, to register, to beat, to give up and to try again.

use std::time::Duration;

use serde_json::{Value, json};

/// To connect may take so long, and so may the answer to a registration.
pub const ANSWER_TIME: Duration = Duration::from_secs(10);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// A link that has been silent for longer is dropped when its next heartbeat is due.
const SILENCE_MAX: Duration = Duration::from_secs(45);
/// A link that was ready for so long makes up for the failures before it.
const STEADY_TIME: Duration = Duration::from_secs(30);

const WAIT_MIN: Duration = Duration::from_millis(100);
/// The bound of the first wait. It doubles with every failure, up to the last.
const FIRST_WAIT_MAX: Duration = Duration::from_millis(500);
const LAST_WAIT_MAX: Duration = Duration::from_secs(30);

/// What a device wants done with its socket.
#[derive(Debug, PartialEq, Eq)]
pub enum SocketAction {
    /// To be connected; [`Link::on_connected`] or [`Link::on_disconnected`] tells the outcome.
    Connect,
    Send(String),
    /// To be rid of the connection; [`Link::on_disconnected`] tells that it is gone.
    Drop,
}

/// A device as its socket sees it.
pub trait Device {
    fn relay_link_mut(&mut self) -> &mut Link;

    /// What is to be done now. Asked again until it is nothing.
    fn next_action(&mut self, now: Duration) -> Option<SocketAction>;

    /// When [`Device::next_action`] has something new to say, if nothing comes before.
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

/// One device's link.
#[derive(Debug)]
pub struct Link {
    /// The first frame of every connection, with the resume token once there is one.
    register: Value,
    /// Answers a random number from 0 to 1.
    chance: fn() -> f64,
    state: State,
    /// When the state is over, or the next heartbeat is sent.
    due: Duration,
    /// When the last byte arrived.
    last_input_at: Duration,
    failures: u32,
}

impl Link {
    /// A link that wants to be connected at once. A phone names its desktop.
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

    /// Whether the relay has registered the device on this connection.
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
                self.enter_state(State::Connecting, now + ANSWER_TIME);
                Some(SocketAction::Connect)
            }
            State::Open => {
                self.enter_state(State::Registering, now + ANSWER_TIME);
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

    /// The socket is connected.
    pub fn on_connected(&mut self, now: Duration) {
        self.enter_state(State::Open, now);
    }

    /// The connection ended or never began. The next attempt comes after a random time, so that devices which lost the
    /// relay together do not come back together.
    pub fn on_disconnected(&mut self, now: Duration) {
        if matches!(self.state, State::Ready { since } if now.saturating_sub(since) >= STEADY_TIME) {
            self.failures = 0;
        }
        let longest = LAST_WAIT_MAX.min(FIRST_WAIT_MAX * (1 << self.failures.min(6)));
        self.failures += 1;
        let wait = WAIT_MIN + (longest - WAIT_MIN).mul_f64((self.chance)());
        self.enter_state(State::Waiting, now + wait);
    }

    /// See [`Device::on_frame`]. The token of a registration resumes the next ones, until the relay does not know it.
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
