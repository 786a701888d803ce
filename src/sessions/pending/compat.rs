//! Released functions that only other programs call.

use super::{Deliveries, Nack, Pending, PendingKey};
use crate::base::time::Now;

impl Deliveries {
    /// Settles and returns every delivery of the event, whatever its attempt.
    pub fn acknowledge(&mut self, event_id: &str) -> Vec<(PendingKey, Pending)> {
        let keys: Vec<_> = self.keys_for_event_id(event_id).collect();
        keys.into_iter().filter_map(|key| Some((key, self.remove(key)?))).collect()
    }

    /// Fails the event's attempts that are in flight. A non-retryable nack makes all its deliveries due as dead
    /// letters. Returns the previous states of the changed deliveries.
    pub fn reject(&mut self, event_id: &str, nack: &Nack, now: Now) -> Vec<(PendingKey, Pending)> {
        self.apply_nack_to_deliveries(self.keys_for_event_id(event_id).collect(), nack, now)
    }
}
