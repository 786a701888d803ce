//! Checks that a join with `cursor=last-N` starts with the newest N events of each session, before its first cursor.
//!
//! The server chooses the events at some moment between the viewer's connecting and its first event. The session then
//! has at least the events that were confirmed before, and at most those that were sent by the latter time. That
//! bounds the first `seq`, and fixes it in a quiet session. From there on, the
//! [`DeliveryChecker`](super::delivery_check::DeliveryChecker) finds missed and repeated events.

use super::delivery_check::FollowedSessions;

#[derive(Debug)]
pub(crate) struct JoinCheck {
    /// The N of `last-N`.
    last: u64,
    follows: FollowedSessions,
    sessions: Vec<JoinedSession>,
    /// The first way in which the join was wrong.
    error: Option<String>,
}

#[derive(Debug, Default)]
struct JoinedSession {
    /// The events that the server had confirmed when the viewer connected.
    stored: u64,
    /// The first `seq` received, or 0.
    first: u64,
    received: u64,
}

impl JoinCheck {
    /// Starts a check when the viewer connects. `stored` returns the number of a session's confirmed events.
    pub(crate) fn new(last: u64, follows: FollowedSessions, stored: impl Fn(u32) -> u64) -> Self {
        let session = |number| JoinedSession { stored: stored(number), ..JoinedSession::default() };
        Self { last, follows, sessions: follows.session_numbers().map(session).collect(), error: None }
    }

    /// Records an event of a session in which `sent` events have been sent. Returns whether it is the session's first.
    pub(crate) fn on_event(&mut self, session: u32, seq: u64, sent: u64) -> bool {
        let Some(joined) = self.follows.index_of_session(session).map(|index| &mut self.sessions[index]) else {
            return false;
        };
        joined.received += 1;
        if joined.received > 1 {
            return false;
        }

        joined.first = seq;
        let [earliest, latest] = [joined.stored, sent].map(|count| count.saturating_sub(self.last) + 1);
        if !(earliest..=latest).contains(&seq) {
            let expected = if earliest == latest { earliest.to_string() } else { format!("{earliest} to {latest}") };
            self.error.get_or_insert(format!("its first event had seq {seq} instead of {expected}"));
        }
        true
    }

    /// Returns the sessions that were empty when the server chose the events, as far as the viewer can tell.
    pub(crate) fn empty_sessions(&self) -> impl Iterator<Item = u32> {
        let sessions = self.follows.session_numbers().zip(&self.sessions);
        sessions.filter(|(_, joined)| joined.received == 0 && joined.stored == 0).map(|(session, _)| session)
    }

    /// Ends the check at the first cursor. Returns how the join was wrong, if it was.
    pub(crate) fn find_error(self) -> Option<String> {
        let shortfall = |&JoinedSession { stored, first, received }: &JoinedSession| {
            let expected = if first > 1 { self.last } else { self.last.min(stored) };
            (received < expected).then(|| format!("only {received} of {expected} events preceded its first cursor"))
        };
        self.error.or_else(|| self.sessions.iter().find_map(shortfall))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_join_must_have_the_newest_events_of_a_moment_between_connecting_and_its_first_event() {
        for (stored, sent, seqs, is_right) in [
            (10, 10, 8..11, true),
            (10, 10, 7..11, false),
            (10, 10, 9..12, false),
            (10, 10, 8..10, false),
            (10, 10, 0..0, false),
            (10, 12, 8..13, true),
            (10, 12, 10..13, true),
            (10, 12, 10..12, false),
            (2, 2, 1..3, true),
            (2, 2, 1..2, false),
            (2, 2, 2..3, false),
            (0, 1, 0..0, true),
        ] {
            let mut check = JoinCheck::new(3, FollowedSessions::all(1), |_| stored);
            let firsts = seqs.clone().filter(|seq| check.on_event(0, *seq, sent)).count();
            assert_eq!(firsts, usize::from(!seqs.is_empty()));
            assert_eq!(check.find_error().is_none(), is_right, "{seqs:?} with {stored} stored and {sent} sent");
        }
    }
}
