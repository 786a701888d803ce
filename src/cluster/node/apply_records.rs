//! Applies one record of the stream: events go to their owner cores, and notes update the cluster's state.

use std::sync::atomic::Ordering;

use super::ClusterNode;
use crate::cluster::archive::numbering::Sequence;
use crate::cluster::erasure::log::ErasureNote;
use crate::cluster::nats::StoredRecord;
use crate::cluster::record::{
    ClusterNote, ParsedRecord, RESTORED, RecordError, RecordLine, RecordTopic, VERSION, first_arrival_of_record,
};
use crate::cluster::record_continuity::RecordOrder;
use crate::cluster::stream_follower::GapKind;
use crate::relay::event::Scope;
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
            ClusterNote::Join { id, tag, stream, lost_until_ms } => {
                let is_own_loss_report = lost_until_ms.is_some() && from == local && tag == Some(self.tag);
                if is_own_loss_report {
                    self.lost_until_ms = None;
                }
                view.members.on_heartbeat(from, &id, 0, stream.is_none());
                view.announce_after = Some(view.sequence);
            }
            ClusterNote::Beat { id, lag_ms, stream, probe, connected, disconnected, .. } => {
                if let Some(client) = disconnected {
                    self.context.shared.counts.siblings.record_remote_disconnect(&client);
                }
                if let Some(client) = connected
                    && from != local
                {
                    self.context.shared.counts.siblings.record_remote_connect(&client);
                }
                view.members.on_heartbeat(from, &id, lag_ms, stream.is_none());
                self.probe_local_claimants(probe.into_iter(), None);
            }
            ClusterNote::Announced { after, .. } if after >= view.first => view.members.on_claims_announced(from),
            ClusterNote::Gone { instance } => {
                view.members.remove(instance);
                // This relay was only paused or cut off. The agents that are still connected get their claims back.
                if instance == local {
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
}
