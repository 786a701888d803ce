//! Reuses the memory of small batches, so that publishing and delivering an event allocates nothing.
//!
//! A batch's buffers travel in a circle. The publisher's core fills them and sends them to the owner. The owner lends
//! them to the consumers' cores in a [`FanoutBatch`], and keeps a reference ([`FanoutBatchPool`]). Once that is the last
//! reference, the owner swaps them for the buffers of a new batch, and returns them to that batch's core
//! ([`BatchPool`]). Each core therefore gets back as many buffers as it sends.

use std::collections::VecDeque;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, bounded};

use crate::relay::event::Batch;
use crate::relay::mail::{FanoutBatch, OwnerBatch};

/// The batches that each core keeps as a publisher, and again as an owner. Further ones are freed.
const BATCHES_MAX: usize = 8;
/// The largest weight of a batch that is reused.
const WEIGHT_MAX: usize = 16 << 10;
/// A batch up to this weight is reused however little it has carried.
const WEIGHT_FREE: usize = 4 << 10;
/// A heavier batch is reused only if its events were at least its weight divided by this. Backpressure counts unused
/// capacity too, so one large event must not make all later ones heavy.
const WASTE_MAX: usize = 4;

fn is_reusable(batch: &Batch) -> bool {
    batch.weight() <= (batch.bytes_len() * WASTE_MAX).clamp(WEIGHT_FREE, WEIGHT_MAX)
}

/// One core's empty batches. Any core may add to them.
#[derive(Debug)]
pub(crate) struct BatchPool(Sender<Box<OwnerBatch>>, Receiver<Box<OwnerBatch>>);

impl Default for BatchPool {
    fn default() -> Self {
        let (sender, receiver) = bounded(BATCHES_MAX);
        Self(sender, receiver)
    }
}

impl BatchPool {
    /// Returns an empty batch.
    pub(crate) fn take(&self) -> Box<OwnerBatch> {
        self.1.try_recv().unwrap_or_default()
    }

    /// Empties a batch, and keeps it if there is capacity.
    pub(crate) fn put(&self, mut owned: Box<OwnerBatch>) {
        reset_batch(&mut owned);
        let _full = self.0.try_send(owned);
    }
}

/// The small batches that an owner has sent to consumers, oldest first.
#[derive(Debug, Default)]
pub(crate) struct FanoutBatchPool(VecDeque<Arc<FanoutBatch>>);

impl FanoutBatchPool {
    /// Makes `fanout` shareable. Also returns an earlier batch that no core reads any more, or else an empty one.
    pub(crate) fn share_batch_and_take_spare(&mut self, fanout: FanoutBatch) -> (Arc<FanoutBatch>, Batch) {
        if !is_reusable(&fanout.batch) {
            return (Arc::new(fanout), Batch::default());
        }
        if let Some(oldest) = self.0.front_mut()
            && let Some(unread) = Arc::get_mut(oldest)
        {
            let spent = std::mem::replace(unread, fanout).batch;
            let lent = Arc::clone(oldest);
            self.0.rotate_left(1);
            return (lent, spent);
        }
        let lent = Arc::new(fanout);
        if self.0.len() < BATCHES_MAX {
            self.0.push_back(Arc::clone(&lent));
        }
        (lent, Batch::default())
    }
}

/// Restores a batch's default values, and keeps its memory for events.
fn reset_batch(owned: &mut OwnerBatch) {
    let OwnerBatch { mut batch, mut ordinals, mut publishers, .. } = std::mem::take(owned);
    batch.clear();
    ordinals.clear();
    publishers.clear();
    *owned = OwnerBatch { batch, ordinals, publishers, ..OwnerBatch::default() };
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::service::CoreId;
    use crate::protocol::simulation::random::Random;
    use crate::relay::event::testing::with_event_from_members;

    /// Adds an event with `padding` bytes of data to `batch`.
    fn test_fanout_batch(mut batch: Batch, arrival: u64, padding: usize) -> FanoutBatch {
        let members = format!(r#""type":"run.started","session":"s","seq":{arrival},"x":"{}""#, "x".repeat(padding));
        with_event_from_members(&members, |event| batch.push(event));
        FanoutBatch { owner: CoreId(0), batch, arrival, notes: Vec::new(), except: None }
    }

    #[test]
    fn a_batch_is_not_reused_while_a_core_reads_it() {
        let mut lent = FanoutBatchPool::default();
        let mut random = Random(1);
        let mut unread = Vec::new();
        let mut spare = Batch::default();
        let mut reused = 0;
        for arrival in 1..2000 {
            spare.clear();
            let (shared, spent) =
                lent.share_batch_and_take_spare(test_fanout_batch(spare, arrival, random.index_below(1000)));
            reused += usize::from(!spent.is_empty());
            spare = spent;
            unread.push((arrival, shared));
            unread.retain(|_| random.is_true_with_odds(2, 3));
            for (arrival, fanout) in &unread {
                assert_eq!(fanout.arrival, *arrival);
                assert_eq!(fanout.batch.event(0).position().unwrap().seq, *arrival);
            }
            assert!(lent.0.len() <= BATCHES_MAX);
        }
        assert!(reused > 1000, "only {reused} batches were reused");
    }

    #[test]
    fn a_large_batch_buffer_is_reused_for_at_most_one_small_event() {
        for large in (0..40).map(|kib| kib << 10) {
            let mut lent = FanoutBatchPool::default();
            let mut spare = Batch::default();
            let mut heavy = 0;
            for (arrival, padding) in (1..).zip([0, large, 0, 0, 0, 0, 0, 0, 0]) {
                spare.clear();
                let (shared, spent) = lent.share_batch_and_take_spare(test_fanout_batch(spare, arrival, padding));
                heavy += usize::from(padding == 0 && shared.batch.weight() > WEIGHT_FREE);
                assert!(spent.weight() <= WEIGHT_MAX);
                spare = spent;
            }
            assert!(heavy <= 1, "{heavy} heavy batches after an event of {large} bytes");
        }
    }
}
