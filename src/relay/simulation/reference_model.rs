//! The reference model: checks what each consumer received against what was published (protocol §3, §6, §7, §9).

use std::collections::{HashMap, HashSet};

use super::client::{Client, ModelStart, ModelSubscription, ReceivedItem};
use super::world::{WITNESS, World};

/// The events that the witness received, which define the order of arrival.
pub(super) struct ArrivalOrder {
    counts: HashMap<usize, usize>,
    /// The index of each event's first copy.
    places: HashMap<usize, usize>,
}

impl World {
    /// Returns how often an event was accepted: its sends minus the refusals of a command.
    fn times_accepted(&self, event: usize) -> usize {
        let sent = &self.sent[event];
        let refused =
            self.clients.iter().flat_map(|client| &client.log).filter(|item| **item == ReceivedItem::Refused(event));
        sent.sends - if sent.command { refused.count() } else { 0 }
    }

    /// Runs all checks. The relays must be idle, and all clients must have read their input.
    pub(super) fn check_all(&mut self) {
        let held = self.buffered_events();
        let arrivals = self.check_witness_received_everything();
        for index in 1..self.clients.len() {
            let client = &self.clients[index];
            self.check_duplicates(index, client, &arrivals);
            self.check_order(index, client, &arrivals);
            self.check_filters(index, client);
            self.check_closing_frame(index, client);
            self.check_completeness(index, client, &arrivals, &held);
            self.check_gap_notices(index, client, &arrivals);
        }
        let sessions: u64 = self.machine.cores.iter().map(|core| core.protocol.metrics.sessions.value()).sum();
        assert_eq!(
            sessions,
            self.shared_state().sessions() as u64,
            "the session count does not match the stored sessions"
        );
        let written: HashSet<usize> = arrivals.counts.keys().filter_map(|event| self.sent[*event].session).collect();
        let max = self.shared_state().limits.sessions_max;
        let allowed = written.len().min(max) as u64;
        assert!(sessions == allowed || self.cramped && sessions < allowed, "{sessions} sessions of {allowed}");
    }

    /// Checks that the witness received each event as often as it was accepted, and each session's in order.
    pub(super) fn check_witness_received_everything(&self) -> ArrivalOrder {
        let mut arrivals = ArrivalOrder { counts: HashMap::new(), places: HashMap::new() };
        let mut last: HashMap<usize, (u64, usize)> = HashMap::new();
        for (place, event) in self.clients[WITNESS].received_events().enumerate() {
            *arrivals.counts.entry(event).or_default() += 1;
            arrivals.places.entry(event).or_insert(place);
            let sent = &self.sent[event];
            if let (Some(session), Some(seq), false) = (sent.session, sent.seq, sent.resent) {
                let before = last.insert(session, (seq, event));
                assert!(before.is_none_or(|(before, _)| before < seq), "the witness saw s{session} out of order");
            }
        }

        for event in 0..self.sent.len() {
            let came = arrivals.counts.get(&event).copied().unwrap_or(0);
            let sender_knows =
                !self.sent[event].command || self.clients.iter().all(|client| client.alive || !client.socket);
            if sender_knows {
                assert_eq!(
                    came,
                    self.times_accepted(event),
                    "the witness should receive e{event} each time it was accepted: {}",
                    self.sent[event].raw
                );
            }
        }

        arrivals
    }

    /// Checks that the relay duplicated no event, and that a command's target got a copy for each send.
    fn check_duplicates(&self, index: usize, client: &Client, arrivals: &ArrivalOrder) {
        let mut copies: HashMap<usize, usize> = HashMap::new();
        client.received_events().for_each(|event| *copies.entry(event).or_default() += 1);

        for (event, count) in &copies {
            let sends = arrivals.counts.get(event).copied().unwrap_or(0);
            let sent = &self.sent[*event];
            // A replay requested after the command was delivered repeats it, even to its target.
            let first = client.log.iter().position(|item| *item == ReceivedItem::Event(*event)).unwrap_or(0);
            let later = |sub: &&ModelSubscription| {
                sub.start != ModelStart::Now && sub.answered.is_some_and(|(_, place)| place > first)
            };
            let history = if sent.command { client.subs.iter().filter(later).count() } else { 0 };
            // The relay forgets which events an ended subscription delivered.
            let ended = client.subs.iter().filter(|sub| sub.ended).count();
            let most = sends * (1 + ended) + history;
            assert!(*count <= most, "client {index} got e{event} {count} times, sent {sends}: {}", sent.raw);
        }

        if client.alive {
            for (event, sends) in arrivals.counts.iter().filter(|(event, _)| self.sent[**event].command) {
                let session = self.sent[*event].session.unwrap();
                if self.sessions[session].emitter == Some(index) {
                    assert!(
                        copies.get(event).copied().unwrap_or(0) >= *sends,
                        "the target {index} did not receive e{event}"
                    );
                }
            }
        }
    }

    /// Checks that a session's first copies keep the order of arrival. Skips clients that mix a replay with other
    /// subscriptions.
    fn check_order(&self, index: usize, client: &Client, arrivals: &ArrivalOrder) {
        if client.subs.len() > 1 && client.subs.iter().any(|sub| sub.start != ModelStart::Now) {
            return;
        }
        let mut last: HashMap<usize, (usize, usize)> = HashMap::new();
        let mut met = HashSet::new();
        for event in client.received_events() {
            let sent = &self.sent[event];
            if let (Some(session), false) = (sent.session, sent.resent)
                && !sent.command
                && met.insert(event)
            {
                let place = arrivals.places[&event];
                if let Some((before, other)) = last.insert(session, (place, event)) {
                    assert!(before < place, "client {index} got e{event} of s{session} after e{other}");
                }
            }
        }
    }

    fn check_filters(&self, index: usize, client: &Client) {
        for (place, item) in client.log.iter().enumerate() {
            let ReceivedItem::Event(event) = item else { continue };
            let sent = &self.sent[*event];
            let wanted = client
                .subs
                .iter()
                .any(|sub| sub.answered.is_some_and(|(_, answered)| answered < place) && sub.want.matches(sent));
            assert!(
                wanted || sent.command,
                "client {index} got e{event} without a matching subscription: {}",
                sent.raw
            );
        }
    }

    /// Checks that a `closing` frame names the last positions written to the socket.
    pub(super) fn check_closing_frame(&self, index: usize, client: &Client) {
        let Some((place, delivered)) = client.log.iter().enumerate().find_map(|(place, item)| match item {
            ReceivedItem::Closing(delivered) => Some((place, delivered)),
            _ => None,
        }) else {
            return;
        };

        let mut last: HashMap<usize, u64> = HashMap::new();
        for item in &client.log[..place] {
            if let ReceivedItem::Event(event) = item
                && let (Some(session), Some(seq)) = (self.sent[*event].session, self.sent[*event].seq)
            {
                last.insert(session, seq);
                for (sub, _, at) in delivered.iter().filter(|(_, named, _)| *named == session) {
                    // Every named position must have been received.
                    let known = client.log[..place].iter().any(|item| {
                        matches!(item, ReceivedItem::Event(other) if self.sent[*other].session == Some(session)
                            && self.sent[*other].seq == Some(*at))
                    });
                    assert!(known, "client {index}: closing of {sub} names s{session}:{at}, which was not received");
                }
            }
        }

        for (sub, session, at) in delivered {
            assert!(
                last.contains_key(session),
                "client {index}: closing of {sub} names s{session}:{at}, but no event was received"
            );
        }

        let never_ended = client.subs.iter().all(|sub| !sub.ended);
        if never_ended && last.len() <= self.shared_state().limits.closing_sessions_max {
            for (session, seq) in last {
                let named = delivered.iter().any(|(_, named, at)| *named == session && *at == seq);
                assert!(
                    named,
                    "client {index}: closing does not name s{session}:{seq}, the last received: {delivered:?}"
                );
            }
        }
    }

    /// Checks that every missing event is covered by a `dropped` count or by a gap notice for its session.
    fn check_completeness(&self, index: usize, client: &Client, arrivals: &ArrivalOrder, held: &HashSet<usize>) {
        let got: HashSet<usize> = client.received_events().collect();
        let announced = client.reported_drop_count();
        let complete = client.alive || client.log.last() == Some(&ReceivedItem::Complete);

        let mut missing = HashSet::new();
        for sub in client.subs.iter().filter(|sub| complete && !sub.ended) {
            let Some((answered, _)) = sub.answered else {
                assert!(!client.alive, "client {index}: {} was never answered", sub.id);
                continue;
            };

            for event in (0..self.sent.len()).filter(|event| arrivals.counts.contains_key(event)) {
                let sent = &self.sent[event];
                let promised =
                    sub.want.matches(sent) && self.is_delivery_guaranteed(sub, client, answered, event, held);
                if promised && !got.contains(&event) {
                    let shed = sent.droppable && sub.live;
                    assert!(shed, "client {index} did not receive e{event} of {sub:?}: {}", sent.raw);
                    missing.insert(event);
                }
            }
        }

        assert!(
            missing.len() <= announced,
            "client {index} did not receive {missing:?}, but {announced} drops were reported"
        );

        // A replay may repeat events that an ended subscription delivered.
        if complete && announced > 0 && client.subs.iter().all(|sub| !sub.ended) {
            let wanted = |event: &usize| client.subs.iter().any(|sub| sub.want.matches(&self.sent[*event]));
            let sends: usize = arrivals.counts.iter().filter(|(event, _)| wanted(event)).map(|(_, sends)| sends).sum();
            assert!(
                client.received_events().count() + announced <= sends,
                "client {index}: {announced} dropped of {sends}"
            );
        }
    }

    fn is_delivery_guaranteed(
        &self,
        sub: &ModelSubscription,
        client: &Client,
        answered: usize,
        event: usize,
        held: &HashSet<usize>,
    ) -> bool {
        let sent = &self.sent[event];
        let after = sub.live && sent.step > answered;
        let before = sent.session.is_some() && (sub.live || sent.accepted.is_some_and(|step| step < sub.asked));
        let gap = client
            .log
            .iter()
            .any(|item| matches!(item, ReceivedItem::Exhausted { sub: of, session } if *of == sub.id && sent.session == Some(*session)));

        match &sub.start {
            ModelStart::Now if sub.live => after,
            // A replay of everything gets no notice of events evicted in the meantime.
            ModelStart::Now | ModelStart::All => {
                before && (self.roomy || held.contains(&event) && !sent.resent) || after && sent.session.is_none()
            }
            ModelStart::Positions(asked) => {
                let above = |(session, seq): &(usize, u64)| {
                    sent.session == Some(*session) && sent.seq.is_some_and(|own| own > *seq)
                };
                let is_missed = |position| above(position) && !self.may_be_hidden_by_copy(event, *position, held);
                (after || before && asked.iter().any(is_missed)) && (self.roomy || !gap)
            }
        }
    }

    /// Returns whether a resume from `(session, seq)` may lack an event without a notice, as protocol §3 allows. If the
    /// relay has forgotten a session, which then begins again with a copy of that position or the next, it sees no gap.
    fn may_be_hidden_by_copy(&self, event: usize, (session, seq): (usize, u64), held: &HashSet<usize>) -> bool {
        let lost = self.sent[event].seq;
        let mut resent = self.sent.iter().filter(|sent| sent.resent && sent.session == Some(session));
        let Some(copy) = resent.rfind(|copy| [Some(seq), Some(seq + 1)].contains(&copy.seq) && copy.seq < lost) else {
            return false;
        };
        if self.roomy || held.contains(&event) {
            return false;
        }

        let name = format!("s{session}");
        let directories = self.machine.cores.iter().map(|core| core.protocol.owner.directory());
        let marks = directories.flat_map(|directory| directory.forgotten_and_current_marks(&name));
        let mut admitted = marks.filter_map(|marks| Some(marks.lowest_admitted()?.seq..=marks.highest_admitted()?.seq));
        // The session had the event. Further marks exist only if it was then forgotten, and they must reach the copy.
        admitted.any(|range| lost.is_some_and(|lost| range.contains(&lost)))
            && admitted.any(|range| Some(*range.start()) <= copy.seq)
    }

    /// Returns whether the gap notice at the log index `place` is justified: a later event of the session, or a copy of
    /// one, is missing, or the requested position leaves a gap before the session's first.
    fn is_gap_notice_justified(
        &self,
        client: &Client,
        arrivals: &ArrivalOrder,
        session: usize,
        asked: Option<u64>,
        place: usize,
    ) -> bool {
        if asked.is_some_and(|seq| seq + 1 < self.sessions[session].first_seq) {
            return true;
        }

        let came =
            |items: &[ReceivedItem], event| items.iter().filter(|item| **item == ReceivedItem::Event(event)).count();
        let of_session = || arrivals.places.iter().filter(|(event, _)| self.sent[**event].session == Some(session));
        let (before, behind) = client.log.split_at(place);
        // An event without a position is delivered on arrival, even if earlier events are missing.
        let stands = |event: usize| self.sent[event].seq.is_some() && came(before, event) > 0;
        let last = of_session().filter(|(event, _)| stands(**event)).map(|(_, arrived)| arrived).max();

        of_session().any(|(event, arrived)| {
            let sent = &self.sent[*event];
            let copies = came(&client.log, *event);
            // For an event that was resent, the notice may refer to any of its copies.
            let again = sent.resent && (copies < arrivals.counts[event] || came(behind, *event) > 0);
            copies == 0 && Some(arrived) > last || again
        })
    }

    fn has_forgotten_sessions(&self) -> bool {
        self.machine.cores.iter().any(|core| core.protocol.owner.directory().highest_forgotten_arrival() > 0)
    }

    /// Checks that gap notices are sent only for real gaps, and before the events that follow them.
    fn check_gap_notices(&self, index: usize, client: &Client, arrivals: &ArrivalOrder) {
        let [sub] = client.subs.as_slice() else { return };
        let ModelStart::Positions(asked) = &sub.start else {
            let has_gap_notice = client.log.iter().any(|item| matches!(item, ReceivedItem::Exhausted { .. }));
            assert!(!has_gap_notice, "client {index} got a gap notice without resuming from a position");
            return;
        };

        // The relay vouches for a position only if it has had that one or the next.
        let may_be_unknown = |session: usize, seq: u64| {
            let earlier = self.sent.iter().filter(|sent| sent.accepted.is_some_and(|step| step < sub.asked));
            !earlier
                .filter(|sent| sent.session == Some(session))
                .any(|sent| [Some(seq), Some(seq + 1)].contains(&sent.seq))
        };
        for (place, item) in client.log.iter().enumerate() {
            if let ReceivedItem::Exhausted { session, .. } = item {
                let asked = asked.iter().filter(|(named, _)| named == session).map(|(_, seq)| *seq).min();
                assert!(
                    // With little memory, few tombstones fit, and a session that may be forgotten gets a notice.
                    self.is_gap_notice_justified(client, arrivals, *session, asked, place)
                        || asked.is_some_and(|seq| may_be_unknown(*session, seq))
                        || (asked.is_some() && self.has_forgotten_sessions()),
                    "client {index} got a gap notice for s{session}, but missed nothing: {sub:?}"
                );
            }
        }

        if !self.roomy {
            return;
        }
        for session in 0..self.sessions.len() {
            let first = self.sessions[session].first_seq;
            let gap = asked.iter().any(|(named, seq)| *named == session && seq + 1 < first);
            let gap_notices: Vec<usize> = (0..client.log.len())
                .filter(|place| matches!(&client.log[*place], ReceivedItem::Exhausted { session: of, .. } if *of == session))
                .collect();
            let begun = client.log.iter().position(|item| {
                matches!(item, ReceivedItem::Event(event) if self.sent[*event].session == Some(session) && self.sent[*event].seq.is_some())
            });

            let is_unknown = asked.iter().any(|(named, seq)| *named == session && may_be_unknown(session, *seq));
            assert!(
                gap_notices.len() <= usize::from(gap) + usize::from(is_unknown),
                "client {index} got too many gap notices for s{session}: {gap_notices:?} {sub:?}"
            );
            if let (Some(begun), true) = (begun, gap) {
                assert!(
                    gap_notices.first().is_some_and(|notice| *notice < begun),
                    "client {index} got no gap notice before the events of s{session}"
                );
            }
        }
    }
}
