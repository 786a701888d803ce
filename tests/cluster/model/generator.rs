//! Generates the operations from a seed.

use std::collections::BTreeMap;

use super::operation::*;
use crate::support::random::Random;

pub const FIRST_SHAPE: ProcessSettings =
    ProcessSettings { cores: 2, cached_events: 5, cached_sessions: 4, has_few_bytes: false };
const ROUND_OPERATIONS: usize = 150;
const KINDS: [&str; 6] =
    ["tool.started", "tool.started", "tool.completed", "run.started", "run.failed", "progress.step"];
const AGENTS: [&str; 3] = ["coder", "reviewer", "tester"];
/// A stored history recognizes a duplicate without a position only among a session's latest 32 events.
const RETRIED_EVENTS: usize = 30;

/// Returns `rounds` days of operations.
pub fn generate_operations(seed: u64, rounds: u64) -> Vec<Operation> {
    let mut script = OperationGenerator {
        random: Random::new(seed),
        day: 0,
        events: 0,
        emitters: BTreeMap::new(),
        today: Vec::new(),
    };
    let mut operations = Vec::new();
    for day in 0..rounds {
        script.day = day;
        script.today.clear();
        operations.push(Operation::NextDay);
        operations.extend((0..ROUND_OPERATIONS).map(|_| script.next_operation()));
    }
    operations
}

/// The numbering of one session.
#[derive(Default)]
struct Emitter {
    next: Position,
    used: Vec<Position>,
    /// Positions that are kept for late events.
    skipped: Vec<Position>,
    /// The day on which the highest position was published.
    day: Option<u64>,
}

struct OperationGenerator {
    random: Random,
    day: u64,
    events: u64,
    emitters: BTreeMap<String, Emitter>,
    today: Vec<Event>,
}

impl OperationGenerator {
    fn next_operation(&mut self) -> Operation {
        match self.random.number_below(100) {
            0 => Operation::Restart(ProcessSettings::random(&mut self.random)),
            // A cluster relay remembers the most when it runs for several days.
            1 if self.day % 4 == 3 => Operation::Kill(ProcessSettings::random(&mut self.random)),
            1..25 => Operation::Publish(self.next_batch()),
            25..60 => Operation::Replay(self.random_subscription(false)),
            60..65 => {
                let subscription =
                    Subscription { start: self.random_cursor_start(), ..self.random_subscription(false) };
                Operation::Interrupt(subscription, self.random.number_below(40) as usize)
            }
            65..77 => self.random_follow_operation(),
            _ => Operation::List(self.random_list_request()),
        }
    }

    /// Picks a session. Most are active for a few days, and some return after they have expired.
    fn pick_session_to_write(&mut self) -> String {
        let number = match self.random.number_below(8) {
            0 => 0,
            1 => self.random.number_below(3 * self.day + 10),
            _ => 3 * self.day + self.random.number_below(8),
        };
        format!("{}-{number}", if number % 2 == 0 { "a" } else { "b" })
    }

    /// Picks a session to read, which is often an idle one.
    fn pick_session_to_read(&mut self) -> String {
        let known: Vec<String> = self.emitters.keys().cloned().collect();
        if known.is_empty() || self.random.chance_one_in(2) {
            self.pick_session_to_write()
        } else {
            self.random.pick(&known)
        }
    }

    fn next_batch(&mut self) -> Vec<Event> {
        let sessions: Vec<String> =
            (0..self.random.pick(&[1, 1, 2, 3])).map(|_| self.pick_session_to_write()).collect();
        let count = self.random.pick(&[1, 1, 2, 4, 8, 30]);
        let mut batch = Vec::new();
        // A duplicate is published on the same day as its original, so that they expire together.
        if !self.today.is_empty() && self.random.chance_one_in(5) {
            batch.push(self.random.pick(&self.today[self.today.len().saturating_sub(RETRIED_EVENTS)..]));
        }
        for _ in batch.len()..count {
            let session = self.random.pick(&sessions);
            let mut event = self.new_event_without_position(session);
            event.position = self.random_position(&event.session);
            if event.position.is_none() {
                event.kind = "attention.routed";
            }
            event.padding = self.random.number_below(12_000 / count as u64) as usize;
            self.today.push(event.clone());
            batch.push(event);
        }
        batch
    }

    /// Returns an event that has no position yet.
    fn new_event_without_position(&mut self, session: String) -> Event {
        self.events += 1;
        let usual_agent = AGENTS[session.bytes().map(usize::from).sum::<usize>() % AGENTS.len()];
        Event {
            id: self.events,
            session,
            position: None,
            kind: self.random.pick(&KINDS),
            agent: if self.random.chance_one_in(8) { self.random.pick(&AGENTS) } else { usual_agent },
            severity: self.random.pick(&["info", "info", "error"]),
            second: if self.random.chance_one_in(20) { self.random_timestamp() } else { self.events },
            padding: 0,
        }
    }

    fn random_timestamp(&mut self) -> u64 {
        (self.events + 20).saturating_sub(self.random.number_below(500))
    }

    fn random_position(&mut self, session: &str) -> Option<Position> {
        let emitter = self.emitters.entry(session.to_owned()).or_default();
        // Stores take shortcuts for sessions that arrive in order, so half of the sessions do.
        let may_be_late = session.starts_with('b');
        match self.random.number_below(30) {
            // NATS derives this event's place from the one before it, so the two must expire together.
            0 | 1 if emitter.day.is_none_or(|day| day == self.day) => return None,
            2..6 if may_be_late && !emitter.skipped.is_empty() => return emitter.skipped.pop(),
            6 | 7 => {
                emitter.skipped.push(emitter.next);
                emitter.next.1 += 1;
            }
            8 => emitter.next = (emitter.next.0 + 1, 0),
            _ => {}
        }
        Some(self.next_position(session))
    }

    fn next_position(&mut self, session: &str) -> Position {
        let emitter = self.emitters.entry(session.to_owned()).or_default();
        let position = emitter.next;
        emitter.next.1 += 1;
        emitter.used.push(position);
        emitter.day = Some(self.day);
        position
    }

    fn random_token_and_filter(&mut self) -> View {
        let mut filter = AttributeRules::default();
        if self.random.chance_one_in(3) {
            let sessions: Vec<String> =
                (0..=self.random.number_below(3)).map(|_| self.pick_session_to_read()).collect();
            filter = filter.with_allowed_values("session", &sessions);
        }
        if self.random.chance_one_in(4) {
            filter = filter.with_allowed_values(
                "type",
                self.random.pick(&[&["run.failed"][..], &["tool.*"], &["run.*", "attention.routed"]]),
            );
        }
        if self.random.chance_one_in(6) {
            filter = filter.with_allowed_values("agent", &[self.random.pick(&AGENTS)]);
        }
        if self.random.chance_one_in(10) {
            filter = filter.with_allowed_values("severity", &["error"]);
        }
        let token = if self.random.chance_one_in(3) { self.random.pick(&Token::SCOPED) } else { Token::Main };
        View { token, filter }
    }

    fn random_subscription(&mut self, is_live: bool) -> Subscription {
        let view = self.random_token_and_filter();
        let start = match self.random.number_below(12) {
            0 if !is_live => ReplayStart::Unspecified,
            0 | 1 => ReplayStart::FromAll,
            2 => ReplayStart::CursorAtBeginning,
            3..8 => self.random_position_start(&view),
            _ => self.random_cursor_start(),
        };
        let third = if is_live { Transport::Socket } else { Transport::Sse };
        Subscription { view, start, transport: self.random.pick(&[Transport::Sse, Transport::Gzip, third, third]) }
    }

    fn random_cursor_start(&mut self) -> ReplayStart {
        let reach = self.random.pick(&[5, 40, 250]);
        ReplayStart::Cursor(self.random.number_below(reach) as usize)
    }

    fn random_position_start(&mut self, view: &View) -> ReplayStart {
        let mut positions = BTreeMap::new();
        for _ in 0..=self.random.number_below(5) {
            let session = match view.filter.allowed_values("session") {
                Some(named) => self.random.pick(named),
                None => self.pick_session_to_read(),
            };
            let Emitter { next, used, .. } = self.emitters.entry(session.clone()).or_default();
            let position = match self.random.number_below(8) {
                _ if used.is_empty() => (0, 3),
                0 => (next.0, next.1 + 2),
                1 => (0, 0),
                2..5 => self.random.pick(&used[used.len().saturating_sub(3)..]),
                _ => self.random.pick(used),
            };
            positions.insert(session, position);
        }
        ReplayStart::Positions(positions.into_iter().collect())
    }

    fn random_follow_operation(&mut self) -> Operation {
        loop {
            let subscription = self.random_subscription(true);
            for _ in 0..20 {
                let session = self.pick_session_to_write();
                let mut event = self.new_event_without_position(session);
                if subscription.view.matches_filter_and_grant(&event) {
                    event.position = Some(self.next_position(&event.session));
                    self.today.push(event.clone());
                    return Operation::Follow(subscription, event);
                }
                self.events -= 1;
            }
        }
    }

    fn random_list_request(&mut self) -> ListRequest {
        ListRequest {
            view: self.random_token_and_filter(),
            session: self.random.chance_one_in(2).then(|| self.pick_session_to_read()),
            limit: self.random.pick(&[0, 2, 7, 7, 1000, 1000]),
            since: self.random.chance_one_in(4).then(|| self.random_timestamp()),
            until: self.random.chance_one_in(4).then(|| self.random_timestamp()),
        }
    }
}
