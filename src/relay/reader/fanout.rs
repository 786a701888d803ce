//! Delivers an owner's live events, in order of arrival, to the matching subscriptions (protocol §3, §6.3, §9).
//!
//! The cost of an event grows with the number of candidate classes, not of members. Each format of the event is built
//! once per core. A class's members get its frames later, in one push ([`Consumers::flush_classes`]). Individual
//! subscriptions get each event immediately.
//!
//! Invariant: an event that matches several subscriptions of a connection is delivered to it once, at the highest of
//! their capture ceilings.

use std::sync::Arc;

use crate::engine::service::audience::{Audience, with_audience};
use crate::engine::service::{ConnId, CoreId, Outbox};
use crate::limits::Room;
use crate::protocol::binding::Binding;
use crate::protocol::inflow::TurnBudget;
use crate::protocol::run_group::GroupMember;

use crate::relay::cursor::CursorScope;
use crate::relay::event::{Capture, Event, Position};
use crate::relay::frames::{Arrived, Frames};
use crate::relay::mail::page::SessionNote;
use crate::relay::mail::{Fanout, SubRef};
use crate::relay::reader::class::{ClassId, ClassKey, EventOrigin};
use crate::relay::reader::consumer::room_for;
use crate::relay::reader::consumers::Consumers;

#[derive(Debug, Clone, Copy)]
struct IndividualMatch {
    conn: ConnId,
    sub: SubRef,
    ceiling: Capture,
    /// Whether the subscription has pending gap checks, one of which this event may resolve.
    has_gap_checks: bool,
    /// For a cursor subscription, its scope and whether it is live. Only then may its events carry a cursor.
    cursors: Option<(CursorScope, bool)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FanoutProgress {
    Complete,
    /// The budget is spent. The `TurnBudget` records where to continue.
    Partial,
}

/// One core's live delivery, with buffers that are reused for each event.
#[derive(Debug)]
pub struct LiveDelivery {
    core: CoreId,
    candidates: Vec<ClassId>,
    hits: Vec<IndividualMatch>,
    /// The members of the classes that match the event.
    members: usize,
}

impl LiveDelivery {
    #[must_use]
    pub fn new(core: CoreId) -> Self {
        Self { core, candidates: Vec::new(), hits: Vec::new(), members: 0 }
    }

    /// Continues delivering a batch of live events, within the budget `slice`.
    pub fn fan_out(
        &mut self,
        out: &mut dyn Outbox,
        consumers: &mut Consumers,
        frames: &mut Frames,
        fanout: &Fanout,
        slice: &mut TurnBudget,
    ) -> FanoutProgress {
        let except = fanout.except.and_then(|(core, conn)| (core == self.core).then_some(conn));
        let events = fanout.batch.len();
        let mut candidates = std::mem::take(&mut self.candidates);
        while let Some(index) = slice.next_item(events) {
            let event = fanout.batch.event(index);
            candidates.clear();
            consumers.classes().candidates(&event, &mut candidates);
            slice.spend(1 + candidates.len());
            if candidates.is_empty() {
                continue;
            }
            frames.next_event(Some((fanout.owner, fanout.arrival)));
            // The events of a batch have consecutive arrival numbers.
            let arrived = (fanout.owner, fanout.arrival - (events - 1 - index) as u64);
            if consumers.has_cursor_subscriptions() {
                consumers.cursor_mut().advance(arrived.0, arrived.1);
            }
            self.hits.clear();
            self.members = 0;
            let unflushed = consumers.classes().unflushed_count();
            for &id in &candidates {
                slice.spend(self.match_class(out, consumers, frames, id, &event, arrived, except));
            }
            // A crowd may consist of many small classes, because its filters or tokens differ.
            let audience = self.members + self.hits.len();
            if Audience::of(audience) != Audience::Small {
                consumers.set_audience(unflushed, audience);
            }
            if !self.hits.is_empty() {
                let note = fanout.notes.get(index).copied().unwrap_or_default();
                with_audience(out, audience, |out| {
                    self.deliver_hits(out, consumers, frames, &event, note, origin(&event, arrived));
                });
            }
            if let Some(target) = except {
                // The target may have fallen behind since it was sent the command.
                consumers.note_command(target, &event);
            }
        }
        self.candidates = candidates;
        if !slice.is_complete(events) {
            return FanoutProgress::Partial;
        }
        consumers.cursor_mut().advance(fanout.owner, fanout.arrival);
        FanoutProgress::Complete
    }

    /// If the event matches a class, adds it to the class's pending frames and adds the class's individual
    /// subscriptions to `hits`. Returns the number of subscriptions examined.
    #[expect(clippy::too_many_arguments, reason = "the arguments are separate borrows of the reader's state")]
    fn match_class(
        &mut self,
        out: &mut dyn Outbox,
        consumers: &mut Consumers,
        frames: &mut Frames,
        id: ClassId,
        event: &Event<'_>,
        arrived: Arrived,
        except: Option<ConnId>,
    ) -> usize {
        let Some(class) = consumers.classes().class(id) else { return 0 };
        let &ClassKey { ref filter, ceiling, binding, cursors } = class.key();
        if !filter.matches(event) {
            return 0;
        }
        let ceiling = filter.ceiling(event, ceiling);
        for &sub in class.individuals() {
            let Some(subscription) = consumers.subscriptions().get(sub) else { continue };
            let due = match event.session() {
                Some(_) => subscription.is_live_with(arrived.0),
                None => subscription.receives_sessionless_events(),
            };
            let conn = subscription.conn();
            if due && Some(conn) != except {
                let cursors = cursors.map(|scope| (scope, subscription.is_live()));
                self.hits.push(IndividualMatch {
                    conn,
                    sub,
                    ceiling,
                    has_gap_checks: subscription.pending_gap_checks() > 0,
                    cursors,
                });
            }
        }
        if cursors.is_some() && binding == Binding::WebSocket {
            consumers.owe_cursor(id);
        }
        let Some(class) = consumers.classes().class(id) else { return 0 };
        let (individuals, members) = (class.individuals().len(), class.members());
        if members.is_empty() {
            return individuals;
        }
        self.members += members.len();
        if let Some(except) = except {
            let looked_at = individuals + members.len();
            if members.iter().any(|member| member.conn == except) {
                deliver_except(out, consumers, frames, id, event, origin(event, arrived), except);
                return looked_at;
            }
        }
        let at = if class.log().is_some() { logged_position(consumers, event) } else { None };
        let run = match (binding, cursors) {
            (Binding::Stream(framing), Some(scope)) => {
                frames.cursor_run(out, event, framing, ceiling, scope, Some(consumers.cursor_mut().text(scope)))
            }
            _ => frames.run(out, event, binding, ceiling),
        };
        if cursors.is_some() {
            let origin = origin(event, arrived);
            // Events that can be replayed leave the queue's reserve to replies and commands.
            consumers.add_with_origin(
                id,
                run,
                origin.map_or_else(|| room_for(event), |_| Room::Unreserved),
                at,
                origin,
            );
        } else {
            consumers.add(id, run, room_for(event), at);
        }
        individuals
    }

    /// Delivers an event once to each connection in `hits`.
    fn deliver_hits(
        &mut self,
        out: &mut dyn Outbox,
        consumers: &mut Consumers,
        frames: &mut Frames,
        event: &Event<'_>,
        note: SessionNote,
        origin: EventOrigin,
    ) {
        // Group by connection, with the highest ceiling first.
        self.hits.sort_unstable_by_key(|hit| (hit.conn, std::cmp::Reverse(hit.ceiling)));
        // Looked up once, and only for WebSockets.
        let mut at = None;
        let mut rest: &[IndividualMatch] = &self.hits;
        while let Some(first) = rest.first().copied() {
            let same = rest.iter().take_while(|hit| hit.conn == first.conn).count();
            let (mine, others) = rest.split_at(same);
            rest = others;
            let Some(binding) = consumers.subscriptions().consumer(first.conn).map(|consumer| consumer.binding())
            else {
                continue;
            };
            for hit in mine.iter().filter(|hit| hit.has_gap_checks) {
                consumers.resolve_gap_check(out, hit.sub, event.session(), event.position(), note);
            }
            let run = match (binding, first.cursors) {
                (Binding::Stream(framing), Some((scope, is_live))) => {
                    let cursor = is_live.then(|| consumers.cursor_mut().text(scope));
                    frames.cursor_run(out, event, framing, first.ceiling, scope, cursor)
                }
                _ => frames.run(out, event, binding, first.ceiling),
            };
            let at = match binding {
                Binding::WebSocket => at.get_or_insert_with(|| logged_position(consumers, event)).as_ref(),
                Binding::Stream(_) => None,
            };
            let subs = mine.iter().map(|hit| hit.sub);
            if let Some(arrived) = origin
                && mine.iter().any(|hit| hit.cursors.is_some())
            {
                consumers.deliver_or_postpone(out, first.conn, (run, room_for(event)), arrived, subs, at);
            } else {
                consumers.deliver(out, first.conn, run, room_for(event), subs, at);
            }
        }
    }
}

fn origin(event: &Event<'_>, arrived: Arrived) -> EventOrigin {
    event.session().map(|_| arrived)
}

/// Returns an event's interned session name and position, if a `closing` frame can report them.
fn logged_position(consumers: &mut Consumers, event: &Event<'_>) -> Option<(Arc<str>, Position)> {
    let (session, position) = (event.session()?, event.position()?);
    Some((consumers.interned_name(session)?, position))
}

/// Strips sensitive content from up to `bytes` more bytes of a large event, for each ceiling that needs it. Returns
/// whether all versions are ready.
pub fn prepare(consumers: &Consumers, frames: &mut Frames, fanout: &Fanout, mut bytes: usize) -> bool {
    if fanout.batch.len() != 1 {
        return true;
    }
    let event = fanout.batch.event(0);
    let arrived = (fanout.owner, fanout.arrival);
    let mut candidates = Vec::new();
    consumers.classes().candidates(&event, &mut candidates);
    candidates.into_iter().all(|id| {
        consumers.classes().class(id).is_none_or(|class| {
            let ClassKey { filter, ceiling, .. } = class.key();
            let ceiling = filter.ceiling(&event, *ceiling);
            event.capture() <= ceiling
                || !filter.matches(&event)
                || frames.prepare(arrived, &event, ceiling, &mut bytes)
        })
    })
}

/// Delivers a command to each member of a class except its target, which already has a copy.
fn deliver_except(
    out: &mut dyn Outbox,
    consumers: &mut Consumers,
    frames: &mut Frames,
    id: ClassId,
    event: &Event<'_>,
    origin: EventOrigin,
    except: ConnId,
) {
    let Some(class) = consumers.classes().class(id) else { return };
    let &ClassKey { ref filter, ceiling, binding, cursors } = class.key();
    let ceiling = filter.ceiling(event, ceiling);
    // The flush may turn members into individuals, which must get the command too.
    let members: Vec<_> = class.members().iter().copied().filter(|member| member.conn != except).collect();
    consumers.flush_class(out, id);
    let run = frames.run(out, event, binding, ceiling);
    with_audience(out, members.len(), |out| {
        for GroupMember { conn, key } in members {
            // Commands have no position, so they can bypass the class's log and offset.
            let is_queued = match origin.filter(|_| cursors.is_some()) {
                Some(arrived) => consumers.deliver_or_postpone(
                    out,
                    conn,
                    (run, room_for(event)),
                    arrived,
                    std::iter::once(key),
                    None,
                ),
                None => consumers.deliver(out, conn, run, room_for(event), std::iter::empty(), None),
            };
            if !is_queued {
                // A consumer that is behind or has a pending `dropped` notice cannot stay a member.
                consumers.update_first_membership(out, conn);
            }
        }
    });
}
