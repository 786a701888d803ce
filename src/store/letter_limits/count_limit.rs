//! Limits the number of all dead letters. Above the limit, the tenant that has the most loses one.
//!
//! If one of the store's largest sessions belongs to that tenant, that session loses its oldest letter. Otherwise the
//! tenant loses its oldest, because no index finds a tenant's largest session.

use std::collections::{BinaryHeap, HashMap};

use super::{LetterLimits, LetterRange, LetterSelection, LetterTable, SessionTotal, Tenant};

/// How many of the largest sessions are read, besides one for each letter to evict.
const LARGEST_SESSIONS: u64 = 16;

impl LetterLimits {
    pub(super) fn evict_excess_letters<T: LetterTable>(&mut self, table: &mut T) -> Result<(), T::Error> {
        // A tenant's range can overlap that of its session, so one pass may delete too few.
        while let excess @ 1.. = self.totals.count.held.saturating_sub(self.letters_max) {
            let sessions = table.largest_sessions(LARGEST_SESSIONS + excess)?;
            let oldest = table.oldest_letters(&self.ranges_to_evict(excess, sessions))?;
            let evicted = table.delete_letters(&oldest.iter().map(|letter| &*letter.id).collect::<Vec<_>>())?;
            if evicted.is_empty() {
                break;
            }

            for letter in evicted {
                self.on_dropped(&letter);
                self.totals.count.evicted.add(letter);
            }
        }
        Ok(())
    }

    /// Takes `excess` letters, one at a time, from whichever tenant then has the most.
    fn ranges_to_evict(&self, excess: u64, largest_sessions: Vec<SessionTotal>) -> Vec<LetterRange> {
        let mut tenants: BinaryHeap<_> = self.usage.by_letters().take(excess as usize).cloned().collect();
        // A session with fewer letters may be smaller than one that was not read.
        let letters_min = largest_sessions.last().map_or(0, |session| session.letters).max(1);
        let mut sessions: HashMap<Tenant, BinaryHeap<SessionTotal>> = HashMap::new();
        for session in largest_sessions {
            sessions.entry(session.tenant.clone()).or_default().push(session);
        }

        let mut counts: HashMap<_, u64> = HashMap::new();
        for _ in 0..excess {
            let Some(mut largest_tenant) = tenants.peek_mut() else { break };
            let (letters, tenant) = &mut *largest_tenant;
            *letters = letters.saturating_sub(1);

            let selection = match sessions.get_mut(tenant).and_then(BinaryHeap::peek_mut) {
                Some(mut largest) if largest.letters >= letters_min => {
                    largest.letters -= 1;
                    LetterSelection::OfSession(largest.session.clone())
                }
                _ => LetterSelection::All,
            };
            *counts.entry((tenant.clone(), selection)).or_default() += 1;
        }

        counts.into_iter().map(|((tenant, selection), count)| LetterRange { tenant, selection, count }).collect()
    }
}
