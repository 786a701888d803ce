//! Applies one record of the stream: events go to their owner cores, and notes update the cluster's state.
//!
//! A record can also erase a session (`cluster/erasure/mod.rs`), complete the refill that an index copy waits for
//! (`cluster/index_copy/mod.rs`), or change the cursor timeline. The timeline tells the cores which stream they read,
//! this relay's tag, the tags that are valid, and the records that are unvouched.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::ClusterNode;
use crate::cluster::archive::numbering::Sequence;
use crate::cluster::erasure::log::ErasureNote;
use crate::cluster::index_copy::IndexCopy;
use crate::cluster::members::MemberMap;
use crate::cluster::nats::StoredRecord;
use crate::cluster::record::{
    ClusterNote, ParsedRecord, RESTORED, RecordError, RecordLine, RecordTopic, VERSION, first_arrival_of_record,
};
use crate::cluster::record_continuity::RecordOrder;
use crate::cluster::stream_follower::GapKind;
use crate::relay::cursor::{CursorTags, CursorTimeline};
use crate::relay::event::Scope;
use crate::relay::lapsed_claims::ClientTag;
use crate::relay::mail::OwnerInput;
use crate::relay::mail::cluster::{CommandDeliveryResult, FeedItem};

impl ClusterNode {
    pub(super) async fn apply_record(&mut self, stored: &StoredRecord) {
        let parsed = ParsedRecord::parse(&stored.payload);
        if let Err(RecordError::NewerVersion(version)) = parsed {
            tracing::error!(
                sequence = stored.sequence,
                "the NATS stream has a record in format {version}, but this relay reads only format {VERSION}; this \
                 relay has stopped reading the stream and must be upgraded"
            );
            self.is_halted = true;
            return;
        }
        if self.view.first == 0 {
            self.finish_catalog_indexing(stored.sequence);
        }
        let is_repeat = loop {
            match parsed
                .as_ref()
                .map(|record| self.view.continuity.check_record_order(record, stored.topic, stored.sequence))
            {
                // The gap resets the check, so the second pass accepts the record.
                Ok(RecordOrder::AfterGap) => self.on_stream_gap(GapKind::Interior).await,
                order => break matches!(order, Ok(RecordOrder::Repeat)),
            }
        };
        if self.view.first == 0 {
            self.begin_buffer_refill(stored.sequence);
        }
        if let Some(copy) = self.view.copy.take_if(|copy| copy.sequence < stored.sequence) {
            self.install_copy(*copy);
        }

        self.view.sequence = stored.sequence;
        self.view.time_ms = stored.time_ms;
        self.context.catalog().on_record(stored, parsed.as_ref().ok(), is_repeat);
        self.commands.advance_stream_time(stored.time_ms);
        self.context.metrics.cluster_records.increment();
        self.context.metrics.cluster_lag_records.set(stored.pending);
        if stored.payload.trim_ascii_end() == RESTORED {
            self.view.origin.1 = self.view.origin.1.max(stored.sequence);
            self.view.issuers.revoke(u64::MAX);
            self.view.witnesses.mark_unvouched_until(stored.sequence);
            return self.propagate_cursor_timeline_changes().await;
        }
        if let Some(ErasureNote::Forget { session, .. }) = ErasureNote::from_record(stored) {
            return self.forget_session(&session);
        }
        let Ok(record) = parsed else { return self.context.metrics.cluster_rejected.increment() };
        if !is_repeat {
            self.view.members.on_record(record.instance);
            self.view.issuers.on_record(record.instance, stored);
            self.view.witnesses.on_record(record.instance, stored.time_ms);
            self.apply_record_lines(&record, stored);
        }
        if record.instance == self.context.instance {
            self.update_map_standing().await;
        }
        // No consumer's cursor or position may pass this record without a notice.
        if self.view.witnesses.unvouched_until() == stored.sequence {
            self.propagate_cursor_timeline_changes().await;
        }
        // Each of this relay's heartbeats advances the cursor entries of idle owners. One precedes every fence, so a
        // cursor from another relay is never ahead of an owner that checks it, and its tag is known.
        if record.instance == self.context.instance && stored.topic == Some(RecordTopic::Members) {
            self.propagate_cursor_timeline_changes().await;
            let arrival = first_arrival_of_record(self.view.base + stored.sequence) - 1;
            self.cores.queue_for_all_cores(|| FeedItem::Progress(arrival));
        }
    }

    /// Prepares the catalog and the cores for the records from the sequence number `first` on.
    fn begin_buffer_refill(&mut self, first: u64) {
        if self.view.follows_gap {
            self.context.catalog().on_gap(Sequence::new(first));
            // The gap has emptied the buffers that held those jumps.
            self.context.link.suspect_jumps.clear();
        }
        self.context
            .link
            .disordered
            .store(self.context.catalog().last_possibly_disordered_arrival(), Ordering::Release);
        self.view.first = first;
        self.view.origin = self.context.origin.id_and_lost_until_sequence();
        self.send_cursor_timeline_to_cores();
        self.cores.send_start_arrival_to_owners(first_arrival_of_record(self.view.base + first));
    }

    fn apply_record_lines(&mut self, record: &ParsedRecord<'_>, stored: &StoredRecord) {
        let index = self.view.base + stored.sequence;
        if record.instance == self.context.instance
            && let Some(runs) = self.writer.on_record_read_back(record.number, &stored.payload)
            && !self.view.questions.has_announced_question_pending()
        {
            let mut arrival = first_arrival_of_record(index);
            for run in runs {
                let count = run.range.len() as u64;
                self.cores.queue_own_events(run, arrival);
                arrival += count;
            }
            return;
        }

        for (arrival, line) in record.lines(index) {
            let applied = match line {
                RecordLine::Event(_) => line.event(&mut self.parser).map(|event| {
                    match self.view.questions.take_question_origin(record.instance, stored, &event) {
                        None => self.cores.queue_event(event, arrival, None),
                        Some(asker) => {
                            let session = event.session().unwrap_or_default();
                            self.cores.queue_question(event, arrival, asker.principal);
                            self.cores.notify_claim_change(session, asker.client.as_deref(), &self.view.claims);
                        }
                    }
                }),
                RecordLine::Note(note, attachment) => {
                    self.view.questions.track_asker_from_note(record.instance, stored, &note);
                    self.apply_note(record.instance, note, attachment, arrival)
                }
                RecordLine::Invalid => None,
            };
            self.context.metrics.cluster_rejected.add(u64::from(applied.is_none()));
        }
    }

    /// Applies a note written by the relay `from`. Returns `None` if its attachment is invalid.
    fn apply_note(&mut self, from: u64, note: ClusterNote, attachment: &[u8], arrival: u64) -> Option<()> {
        let view = &mut self.view;
        let local = self.context.instance;
        view.issuers.on_note(from, &note, (view.sequence, view.time_ms));
        view.witnesses.on_note(from, &note, view.sequence);

        match note {
            ClusterNote::Join { id, tag, lost_until_ms, .. } => {
                if lost_until_ms.is_some() && from == local {
                    self.membership.on_loss_report_read_back(tag);
                }
                view.members.on_heartbeat(from, &id, 0, MemberMap::Unknown);
                view.announce_after = Some(view.sequence);
            }
            ClusterNote::Beat { id, lag_ms, probe, connected, disconnected, map, .. } => {
                if let Some(client) = disconnected {
                    self.context.shared.counts.siblings.record_remote_disconnect(&client);
                }
                if let Some(client) = connected
                    && from != local
                {
                    self.context.shared.counts.siblings.record_remote_connect(&client);
                }
                view.members.on_heartbeat(from, &id, lag_ms, map.map_or(MemberMap::None, MemberMap::Reported));
                self.membership.map_standing_mut().on_move_seen_if(map.is_some_and(|map| map.has_leaving_key));
                self.probe_local_claimants(probe.into_iter(), None);
            }
            ClusterNote::Announced { after, .. } if after >= view.first => view.members.on_claims_announced(from),
            ClusterNote::Gone { instance } => {
                view.members.remove(instance, from != instance, view.time_ms);
                // This relay was only paused or cut off. The agents that are still connected get their claims back.
                if instance == local {
                    self.membership.map_standing_mut().on_absence(view.members.is_key_leaving());
                    view.announce_after = Some(view.sequence);
                }
                self.on_relay_gone(instance);
            }
            ClusterNote::Claim { conn, session, client, restored } => {
                self.on_claim((from, conn), &session, (attachment, client), restored)
            }
            ClusterNote::Unclaim { conn, session, lapsed } => self.on_unclaim((from, conn), &session, lapsed),
            ClusterNote::Offer { number, to, conn, expires_ms } if to == local && !self.is_leaving => {
                let event = self.parser.parse(attachment).ok().filter(|event| event.scope() == Scope::Command)?;
                self.commands.on_command_offer((from, number), conn, expires_ms, event, &mut self.writer);
            }
            ClusterNote::Take { command } => self.commands.on_command_taken(command, &mut self.writer),
            ClusterNote::Settled { command, conn, result } => {
                if result == CommandDeliveryResult::Delivered {
                    let event = self.parser.parse(attachment).ok().filter(|event| event.scope() == Scope::Command)?;
                    self.cores.queue_event(event, arrival, (from == local).then(|| conn.core_and_conn_id()));
                    self.cores.flush();
                }
                self.commands.on_outcome(command, result);
            }
            ClusterNote::Announced { .. } | ClusterNote::Offer { .. } => {}
        }
        Some(())
    }

    /// Sends the cores the timeline that maps cursors to the records from `view.first` on.
    fn send_cursor_timeline_to_cores(&mut self) {
        let view = &mut self.view;
        let (id, lost_until) = view.origin;
        let unseen = if view.first > 1 { view.first } else { 0 };
        let entry = |sequence| first_arrival_of_record(sequence) - 1;
        // Until this relay's report of a loss has come back, the table lacks its revocations.
        let valid =
            if self.membership.has_unreported_loss() { Vec::new() } else { view.issuers.valid_tags().collect() };
        let aliases = view.issuers.stream_aliases();

        let unvouched = entry(view.witnesses.unvouched_until());
        let unvouched_arrival = entry(view.base) + unvouched;
        self.context.link.suspect_jumps.set_last_unvouched_arrival(unvouched_arrival);
        if view.sent_unvouched_until < view.witnesses.unvouched_until() {
            self.cores.queue_for_all_cores(|| FeedItem::QuestionsLost(unvouched_arrival));
        }
        view.sent_unvouched_until = view.witnesses.unvouched_until();

        let tags = CursorTags { own: self.membership.cursor_tag(), valid, aliases, unseen: entry(unseen), unvouched };
        let owners = self.context.shared.owners;
        let timeline = CursorTimeline::for_stream(id, owners, entry(view.base), entry(lost_until.max(unseen)));
        let timeline = Arc::new(timeline.with_tags(tags));
        self.cores.queue_for_all_cores(|| FeedItem::Timeline(Arc::clone(&timeline)));
    }

    /// Passes changes in the timeline to the cores. After a possible loss, this relay's consumers may have missed the
    /// lost events too, so they must resume and get a gap notice.
    async fn propagate_cursor_timeline_changes(&mut self) {
        let has_new_doubt = self.view.witnesses.unvouched_until() > self.view.sent_unvouched_until;
        if !self.view.issuers.take_changed_flag() && !has_new_doubt {
            return;
        }
        self.send_cursor_timeline_to_cores();

        let is_revoked = self.view.issuers.is_revoked(self.context.instance, self.membership.cursor_tag());
        if is_revoked {
            tracing::warn!("the NATS stream was restored or has lost records, so consumers must reconnect");
        } else if has_new_doubt && self.view.has_read_join {
            tracing::warn!(
                "no running relay can confirm that the NATS stream has kept its newest records, so consumers that \
                 resume from before now get a gap notice"
            );
        }
        if is_revoked || (has_new_doubt && self.view.has_joined) {
            self.cores.wait_until_cores_applied_all().await;
            self.cores.disconnect_all_clients();
            self.cores.wait_until_cores_applied_all().await;
        }
        if is_revoked {
            self.membership.replace_cursor_tag();
            self.send_cursor_timeline_to_cores();
            self.join();
        }
    }

    /// Passes over the erased records up to `sequence`.
    pub(super) fn skip_erased_records(&mut self, sequence: u64) {
        self.view.sequence = sequence;
        self.view.continuity.skip_erased_records(sequence);
        self.view.may_lack_claims_until = self.context.erasures().last_note_sequence();
    }

    /// Drops a session's events and questions. Its agents stay connected and keep their claims.
    fn forget_session(&mut self, session: &str) {
        self.context.catalog().erase_session(session);
        self.context.link.suspect_jumps.remove(session);
        let owner = self.context.shared.owners.owner_of(session);
        self.cores.queue_for_core(owner, FeedItem::Owner(OwnerInput::Forget(session.into())));

        // The purge also takes the session's claim notes, so a relay that missed any learns the claims again.
        if self.view.sequence <= self.view.may_lack_claims_until {
            for holder in Vec::from_iter(self.view.claims.holders(session)) {
                self.view.claims.end_claim(holder, session);
            }
        }
        if !self.is_leaving {
            self.republish_own_claims(Some(session));
        }
    }

    /// Keeps a copy until the refill has passed its last record. This relay adopts the copy's arrival numbers.
    pub(super) fn hold_copy(&mut self, copy: Box<IndexCopy>) {
        self.view.base = copy.catalog.stream_numbering().base();
        self.view.copy = Some(copy);
    }

    /// Replaces what the refill has built from its part of the stream.
    fn install_copy(&mut self, IndexCopy { catalog, issuers, witnesses, questions, .. }: IndexCopy) {
        self.context.link.disordered.store(catalog.last_possibly_disordered_arrival(), Ordering::Release);
        self.context.catalog().replace_with_copy(catalog);

        self.view.issuers = issuers;
        self.view.witnesses = witnesses;
        self.send_cursor_timeline_to_cores();

        let questions = Arc::from(questions);
        self.cores.queue_for_all_cores(|| FeedItem::Owner(OwnerInput::ReplaceQuestions(Arc::clone(&questions))));

        let claims = &self.view.claims;
        for session in claims.all_claims().map(|claim| claim.session) {
            self.cores.notify_claim_change(session, claims.claiming_client(session).map(ClientTag::key), claims);
        }
    }
}
