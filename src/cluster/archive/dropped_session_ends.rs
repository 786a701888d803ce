//! Finds where a session ends after the catalog has dropped it, so that a lagging replica cannot shorten its replay.

use std::collections::HashMap;
use std::sync::Mutex;

use super::numbering::Sequence;
use crate::base::mutex::lock;
use crate::cluster::ClusterContext;
use crate::cluster::nats::SubjectScan;
use crate::cluster::record::RecordTopic;

/// The cache is emptied when it has this many sessions.
const CACHED_SESSIONS_MAX: usize = 4096;

#[derive(Clone, Copy)]
struct SessionEnd {
    last_sequence: Option<Sequence>,
    /// The arrival number up to which the stream was searched.
    searched_until: u64,
    chunk_cache_version: u64,
}

/// A cache, because a replay needs the end of each of its sessions for every window.
#[derive(Default)]
pub(in crate::cluster) struct DroppedSessionEnds(Mutex<HashMap<RecordTopic, SessionEnd>>);

impl DroppedSessionEnds {
    /// Returns an arrival number at the end of the session's last record, or 0 if it has none. Records after the
    /// arrival number `until` may be ignored. The session must not be in the catalog.
    pub(super) async fn find(&self, context: &ClusterContext, topic: RecordTopic, until: u64) -> Result<u64, String> {
        let numbering = context.catalog().stream_numbering();
        let version = context.catalog().chunk_cache_version();
        // The session may have returned to the catalog since the last search, and been dropped again.
        let needed_until = until.min(context.catalog().last_dropped_arrival());

        let cached = lock(&self.0).get(&topic).copied();
        let end = match cached {
            Some(end) if end.chunk_cache_version == version && end.searched_until >= needed_until => end,
            _ => self.search_and_cache(context, topic).await?,
        };

        let last = end.last_sequence.filter(|sequence| !context.erasures().is_forgotten(Some(topic), sequence.get()));
        Ok(last.map_or(0, |sequence| numbering.arrival_at_end_of(sequence)))
    }

    async fn search_and_cache(&self, context: &ClusterContext, topic: RecordTopic) -> Result<SessionEnd, String> {
        let chunk_cache_version = context.catalog().chunk_cache_version();
        let searched_until = context.catalog().last_read_arrival();
        let end_sequence = context.catalog().stream_numbering().sequence_of_arrival(searched_until);

        let subject = topic.subject(&context.settings.name);
        let mut scan = SubjectScan::new(&context.stream, &subject, end_sequence.get());
        let last_sequence = scan.find_last_sequence().await?.map(Sequence::new);
        let erased_at = context.erasures().erased_at(topic);
        scan.check_against_erasure(topic, erased_at).await?;

        let end = SessionEnd { last_sequence, searched_until, chunk_cache_version };

        let mut cache = lock(&self.0);
        if cache.len() >= CACHED_SESSIONS_MAX {
            cache.clear();
        }
        cache.insert(topic, end);
        Ok(end)
    }
}
