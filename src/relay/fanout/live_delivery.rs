//! Delivers an owner's live events, in order of arrival, to the matching subscriptions (protocol §3, §6.3, §9).
//!
//! The cost of an event grows with the number of candidate classes, not of members. Each format of the event is built
//! once per core. A class's members get its frames later, in one push ([`Consumers::flush_delivery_classes`]).
//! Individual subscriptions get each event immediately.
//!
//! Invariant: an event that matches several subscriptions of a connection is delivered to it once, at the highest of
//! their capture ceilings.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::engine::service::audience_size::{AudienceSize, push_with_audience_size};
use crate::engine::service::{ConnId, CoreId, Outbox};
use crate::limits::{CLOSING_NAME_BYTES_MAX, QueueShare};
use crate::ops::cells::key_of_session;
use crate::protocol::broadcast_group::GroupMember;
use crate::protocol::inbound_queue::IterationBudget;
use crate::protocol::transport_binding::Binding;

use crate::relay::capture::Ceiling;
use crate::relay::cursor::CursorScope;
use crate::relay::event::{Event, Position};
use crate::relay::fanout::consumer::queue_limit_for;
use crate::relay::fanout::consumers::Consumers;
use crate::relay::fanout::delivery_class::{ClassId, ClassKey, EventOrigin};
use crate::relay::frames::{EventArrival, FrameEncoder};
use crate::relay::mail::replay_page::SessionGapState;
use crate::relay::mail::{FanoutBatch, SubRef};
use crate::relay::withheld_keys::UnownedKey;

#[derive(Debug, Clone, Copy)]
struct IndividualMatch {
    conn: ConnId,
    sub: SubRef,
    ceiling: Ceiling,
    /// Whether the subscription has pending gap checks, one of which this event may resolve.
    has_gap_checks: bool,
    /// For a cursor subscription, its scope and whether it is live. Only then may its events carry a cursor.
    cursors: Option<(CursorScope, bool)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FanoutProgress {
    Complete,
    /// The budget is spent. The `IterationBudget` records where to continue.
    Partial,
}

/// One core's live delivery, with buffers that are reused for each event.
#[derive(Debug)]
pub(crate) struct LiveDelivery {
    core: CoreId,
    candidates: Vec<ClassId>,
    hits: Vec<IndividualMatch>,
    /// The members of the classes that match the event.
    members: usize,
    /// The owner and last arrival number of the latest batch with withheld events.
    withheld_batch: Option<EventArrival>,
    /// The keys of that batch's withheld events, with the classes whose subscriptions have recorded them.
    withheld_keys: BTreeSet<(ClassId, Box<str>)>,
}

impl LiveDelivery {
    #[must_use]
    pub(crate) fn new(core: CoreId) -> Self {
        Self {
            core,
            candidates: Vec::new(),
            hits: Vec::new(),
            members: 0,
            withheld_batch: None,
            withheld_keys: BTreeSet::new(),
        }
    }

    /// Continues delivering a batch of live events, within the budget `slice`.
    pub(crate) fn fan_out(
        &mut self,
        out: &mut dyn Outbox,
        consumers: &mut Consumers,
        frames: &mut FrameEncoder,
        fanout: &FanoutBatch,
        slice: &mut IterationBudget,
    ) -> FanoutProgress {
        let except = fanout.except.and_then(|(core, conn)| (core == self.core).then_some(conn));
        let events = fanout.batch.len();
        let mut candidates = std::mem::take(&mut self.candidates);

        while let Some(index) = slice.next_item_index(events) {
            let event = fanout.batch.event(index);
            candidates.clear();
            consumers.delivery_classes().collect_candidate_classes(&event, &mut candidates);
            slice.spend(1 + candidates.len());
            if candidates.is_empty() || event.is_eviction_mark() {
                continue;
            }

            frames.reset_for_new_event(Some((fanout.owner, fanout.arrival)));
            // The events of a batch have consecutive arrival numbers.
            let arrived = (fanout.owner, fanout.arrival - (events - 1 - index) as u64);
            if consumers.has_cursor_subscriptions() {
                consumers.cursor_mut().advance_owner_to(arrived.0, arrived.1);
            }

            if let Some(unowned) = consumers.classify_unowned_session(event.session()) {
                slice.spend(self.withhold_event(out, consumers, &mut candidates, fanout, &event, unowned));
            }

            self.hits.clear();
            self.members = 0;
            let unflushed = consumers.delivery_classes().unflushed_class_count();
            for &id in &candidates {
                slice.spend(self.queue_event_if_class_matches(out, consumers, frames, id, &event, arrived, except));
            }

            // A crowd may consist of many small classes, because its filters or tokens differ.
            let audience = self.members + self.hits.len();
            if AudienceSize::for_consumer_count(audience) != AudienceSize::Small {
                consumers.set_consumer_count(unflushed, audience);
            }

            if !self.hits.is_empty() {
                let note = fanout.notes.get(index).copied().unwrap_or_default();
                push_with_audience_size(out, audience, |out| {
                    self.deliver_to_individual_subscriptions(
                        out,
                        consumers,
                        frames,
                        &event,
                        note,
                        arrival_if_session_event(&event, arrived),
                    );
                });
            }

            if let Some(target) = except {
                // The target may have fallen behind since it was sent the command.
                consumers.record_delivered_command(target, &event);
            }
        }
        self.candidates = candidates;

        if !slice.are_all_items_processed(events) {
            return FanoutProgress::Partial;
        }

        consumers.cursor_mut().advance_owner_to(fanout.owner, fanout.arrival);
        FanoutProgress::Complete
    }

    /// Removes the classes from `candidates` that must not get an event of a key that the cell does not own. Returns the
    /// number of subscriptions examined.
    #[cold]
    fn withhold_event(
        &mut self,
        out: &mut dyn Outbox,
        consumers: &mut Consumers,
        candidates: &mut Vec<ClassId>,
        fanout: &FanoutBatch,
        event: &Event<'_>,
        unowned: UnownedKey,
    ) -> usize {
        // No subscription goes live within a batch, so a class needs one record for each of the batch's keys.
        let batch = Some((fanout.owner, fanout.arrival));
        if std::mem::replace(&mut self.withheld_batch, batch) != batch {
            self.withheld_keys.clear();
        }

        let session = event.session().unwrap_or_default();
        let mut subs = Vec::new();
        candidates.retain(|&id| {
            let Some(class) = consumers.delivery_classes().class(id) else { return false };
            if class.key().names_its_keys {
                return true;
            }
            if class.key().filter.matches(event) && self.withheld_keys.insert((id, key_of_session(session).into())) {
                subs.extend(class.members().iter().map(|member| member.key));
                subs.extend(class.individual_subscriptions());
            }
            false
        });

        for &sub in &subs {
            // A subscription that is not live meets the event in its replay.
            if consumers.subscriptions().get(sub).is_some_and(|own| own.is_live_for_owner(fanout.owner)) {
                consumers.record_withheld_event(out, sub, session, unowned);
            }
        }
        subs.len()
    }

    /// If the event matches a class, adds it to the class's pending frames and adds the class's individual
    /// subscriptions to `hits`. Returns the number of subscriptions examined.
    #[expect(clippy::too_many_arguments, reason = "the arguments are separate borrows of the fan-out's state")]
    fn queue_event_if_class_matches(
        &mut self,
        out: &mut dyn Outbox,
        consumers: &mut Consumers,
        frames: &mut FrameEncoder,
        id: ClassId,
        event: &Event<'_>,
        arrived: EventArrival,
        except: Option<ConnId>,
    ) -> usize {
        let Some(class) = consumers.delivery_classes().class(id) else { return 0 };
        let Some(ceiling) = class.ceiling_if_matches(event) else { return 0 };
        let &ClassKey { binding, cursors, .. } = class.key();

        for &sub in class.individual_subscriptions() {
            let Some(subscription) = consumers.subscriptions().get(sub) else { continue };
            let due = match event.session() {
                Some(_) => subscription.is_live_for_owner(arrived.0),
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
            consumers.schedule_cursor_frame(id);
        }

        let Some(class) = consumers.delivery_classes().class(id) else { return 0 };
        let individuals = class.individual_subscriptions().len();
        let members = class.members();
        if members.is_empty() {
            return individuals;
        }

        self.members += members.len();
        if let Some(except) = except {
            let looked_at = individuals + members.len();
            if members.iter().any(|member| member.conn == except) {
                deliver_command_to_non_targets(
                    out,
                    consumers,
                    frames,
                    id,
                    event,
                    arrival_if_session_event(event, arrived),
                    except,
                );
                return looked_at;
            }
        }

        let at = match class.whole_session() {
            _ if class.position_log().is_none() => None,
            Some(name) if name.len() <= CLOSING_NAME_BYTES_MAX => {
                event.position().map(|position| (Arc::clone(name), position))
            }
            _ => position_for_closing_frame(consumers, event),
        };
        let run = match (binding, cursors) {
            (Binding::Stream(framing), Some(scope)) => frames.shared_cursor_frame(
                out,
                event,
                framing,
                ceiling,
                scope,
                Some(consumers.cursor_mut().text(scope)),
            ),
            _ => frames.get_or_write_shared_frame(out, event, binding, ceiling),
        };

        if cursors.is_some() {
            let origin = arrival_if_session_event(event, arrived);
            // Events that can be replayed leave the queue's reserve to replies and commands.
            consumers.add_pending_frame_for_cursor_class(
                id,
                run,
                if origin.is_some() { QueueShare::Unreserved } else { queue_limit_for(event) },
                at,
                origin,
            );
        } else {
            consumers.add_pending_frame(id, run, queue_limit_for(event), at);
        }

        individuals
    }

    /// Delivers an event once to each connection in `hits`.
    fn deliver_to_individual_subscriptions(
        &mut self,
        out: &mut dyn Outbox,
        consumers: &mut Consumers,
        frames: &mut FrameEncoder,
        event: &Event<'_>,
        note: SessionGapState,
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

            let Some(binding) =
                consumers.subscriptions().consumer(first.conn).map(|consumer| consumer.transport_binding())
            else {
                continue;
            };

            for hit in mine.iter().filter(|hit| hit.has_gap_checks) {
                consumers.resolve_pending_gap_check(out, hit.sub, event.session(), event.position(), note);
            }

            let run = match (binding, first.cursors) {
                (Binding::Stream(framing), Some((scope, is_live))) => {
                    let cursor = is_live.then(|| consumers.cursor_mut().text(scope));
                    frames.shared_cursor_frame(out, event, framing, first.ceiling, scope, cursor)
                }
                _ => frames.get_or_write_shared_frame(out, event, binding, first.ceiling),
            };
            let at = match binding {
                Binding::WebSocket => at.get_or_insert_with(|| position_for_closing_frame(consumers, event)).as_ref(),
                Binding::Stream(_) => None,
            };

            let subs = mine.iter().map(|hit| hit.sub);
            if let Some(arrived) = origin
                && mine.iter().any(|hit| hit.cursors.is_some())
            {
                consumers.deliver_or_postpone_event(out, first.conn, (run, queue_limit_for(event)), arrived, subs, at);
            } else {
                consumers.deliver(out, first.conn, run, queue_limit_for(event), subs, at);
            }
        }
    }
}

fn arrival_if_session_event(event: &Event<'_>, arrived: EventArrival) -> EventOrigin {
    if event.session().is_some() { Some(arrived) } else { None }
}

/// Returns an event's interned session name and position, if a `closing` frame can report them.
fn position_for_closing_frame(consumers: &mut Consumers, event: &Event<'_>) -> Option<(Arc<str>, Position)> {
    let session = event.session()?;
    let position = event.position()?;
    Some((consumers.interned_session_name(session), position))
}

/// Strips sensitive content from up to `bytes` more bytes of a large event, for each ceiling that needs it. Returns
/// whether all versions are ready.
pub(crate) fn continue_redaction(
    consumers: &Consumers,
    frames: &mut FrameEncoder,
    fanout: &FanoutBatch,
    mut bytes: usize,
) -> bool {
    if fanout.batch.len() != 1 {
        return true;
    }
    let event = fanout.batch.event(0);
    let arrived = (fanout.owner, fanout.arrival);
    let mut candidates = Vec::new();
    consumers.delivery_classes().collect_candidate_classes(&event, &mut candidates);
    candidates.into_iter().all(|id| {
        consumers.delivery_classes().class(id).is_none_or(|class| {
            let ClassKey { filter, ceiling, .. } = class.key();
            let ceiling = filter.granted_capture_ceiling(&event, *ceiling);
            ceiling.lowered_level(&event).is_none()
                || !filter.matches(&event)
                || frames.continue_capture_lowering(arrived, &event, ceiling, &mut bytes)
        })
    })
}

/// Delivers a command to each member of a class except its target, which already has a copy.
fn deliver_command_to_non_targets(
    out: &mut dyn Outbox,
    consumers: &mut Consumers,
    frames: &mut FrameEncoder,
    id: ClassId,
    event: &Event<'_>,
    origin: EventOrigin,
    except: ConnId,
) {
    let Some(class) = consumers.delivery_classes().class(id) else { return };
    let &ClassKey { ref filter, ceiling, binding, cursors, .. } = class.key();
    let ceiling = filter.granted_capture_ceiling(event, ceiling);

    // The flush may turn members into individuals, which must get the command too.
    let members: Vec<_> = class.members().iter().copied().filter(|member| member.conn != except).collect();
    consumers.flush_delivery_class(out, id);

    let run = frames.get_or_write_shared_frame(out, event, binding, ceiling);
    push_with_audience_size(out, members.len(), |out| {
        for GroupMember { conn, key } in members {
            // Commands have no position, so they can bypass the class's log and offset.
            let is_queued = match origin {
                Some(arrived) if cursors.is_some() => consumers.deliver_or_postpone_event(
                    out,
                    conn,
                    (run, queue_limit_for(event)),
                    arrived,
                    std::iter::once(key),
                    None,
                ),
                _ => consumers.deliver(out, conn, run, queue_limit_for(event), std::iter::empty(), None),
            };
            if !is_queued {
                // A consumer that is behind or has a pending `dropped` notice cannot stay a member.
                consumers.update_first_subscription_class_membership(out, conn);
            }
        }
    });
}
