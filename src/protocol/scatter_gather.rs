//! Builds a response from parts that every core contributes (scatter-gather). This is the querying core's side.
//!
//! A [`ScatterGather`] defines the query and merges the parts. It may take several rounds, each based on the last.
//!
//! Invariants: every core answers each query once, in any order. A core runs one gathering at a time and queues the
//! rest in order. Write queue limits are enforced only between event loop iterations, so concurrent responses could
//! otherwise take unlimited memory and time.

use std::collections::VecDeque;

use crate::engine::service::ConnId;

use super::conn_map::ConnMap;

/// A response that is being collected from all cores.
pub(crate) trait ScatterGather {
    /// The query sent to every core.
    type Query;
    /// One core's reply.
    type Part;

    /// Returns the first query.
    fn first_query(&mut self) -> Self::Query;

    /// Merges one core's reply to the latest query.
    fn merge_reply(&mut self, part: Self::Part);

    /// Returns the next query once all cores have replied, or `None` if the response is complete.
    fn next_query(&mut self) -> Option<Self::Query>;
}

/// The step that follows a completed round.
#[derive(Debug)]
pub(crate) enum GatherStep<G: ScatterGather> {
    /// Send this query to every core.
    Query(G::Query),
    /// Respond to the connection, which may have closed.
    Answer(ConnId, G),
}

#[derive(Debug)]
struct ActiveGather<G> {
    conn: ConnId,
    gathering: G,
    /// The number of cores yet to answer the latest query.
    missing: usize,
}

/// One core's gatherings. A connection is paused while it awaits its response, so it has at most one gathering.
#[derive(Debug)]
pub(crate) struct GatherQueue<G> {
    open: Option<ActiveGather<G>>,
    waiting: ConnMap<G>,
    /// The FIFO order of `waiting`. Connections that have been removed from `waiting` are skipped.
    order: VecDeque<ConnId>,
}

impl<G> Default for GatherQueue<G> {
    fn default() -> Self {
        Self { open: None, waiting: ConnMap::default(), order: VecDeque::new() }
    }
}

impl<G: ScatterGather> GatherQueue<G> {
    /// Queues a gathering. The connection must not already have one.
    pub(crate) fn push(&mut self, conn: ConnId, gathering: G) {
        self.waiting.insert(conn, gathering);
        self.order.push_back(conn);
    }

    /// Drops a closed connection's gathering, unless it has started.
    pub(crate) fn cancel_queued_gather(&mut self, conn: ConnId) {
        self.waiting.remove(conn);
    }

    /// Returns whether a queued gathering can start.
    #[must_use]
    pub(crate) fn has_work(&self) -> bool {
        self.open.is_none() && !self.waiting.is_empty()
    }

    /// Starts the next gathering unless one is in progress. Returns the query to send to all `cores`.
    pub(crate) fn start_next_gather(&mut self, cores: usize) -> Option<G::Query> {
        if self.open.is_some() {
            return None;
        }
        loop {
            let conn = self.order.pop_front()?;
            let Some(mut gathering) = self.waiting.remove(conn) else { continue };
            let query = gathering.first_query();
            self.open = Some(ActiveGather { conn, gathering, missing: cores });
            return Some(query);
        }
    }

    /// Merges one core's reply. Returns the next step once all `cores` have replied.
    pub(crate) fn merge_reply(&mut self, part: G::Part, cores: usize) -> Option<GatherStep<G>> {
        let open = self.open.as_mut()?;
        open.gathering.merge_reply(part);
        open.missing -= 1;
        if open.missing > 0 {
            return None;
        }
        if let Some(query) = open.gathering.next_query() {
            open.missing = cores;
            return Some(GatherStep::Query(query));
        }
        self.open.take().map(|open| GatherStep::Answer(open.conn, open.gathering))
    }

    /// Returns whether no gathering is queued or in progress.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_none() && self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_conn_id(slot: u32) -> ConnId {
        ConnId { slot, generation: 0 }
    }

    /// Sums the replies of `rounds` queries.
    #[derive(Debug)]
    struct Sum {
        rounds: usize,
        total: usize,
    }

    fn new_summing_gather(rounds: usize) -> Sum {
        Sum { rounds, total: 0 }
    }

    impl ScatterGather for Sum {
        type Query = usize;
        type Part = usize;

        fn first_query(&mut self) -> usize {
            self.rounds
        }

        fn merge_reply(&mut self, part: usize) {
            self.total += part;
        }

        fn next_query(&mut self) -> Option<usize> {
            self.rounds -= 1;
            (self.rounds > 0).then_some(self.rounds)
        }
    }

    #[test]
    fn response_is_complete_after_all_cores_answer_all_rounds() {
        let mut gatherings = GatherQueue::default();
        gatherings.push(test_conn_id(7), new_summing_gather(2));
        assert_eq!(gatherings.start_next_gather(3), Some(2));
        assert!(
            gatherings.merge_reply(1, 3).is_none() && gatherings.merge_reply(2, 3).is_none(),
            "a core has not answered"
        );
        assert!(matches!(gatherings.merge_reply(3, 3), Some(GatherStep::Query(1))));
        assert!(gatherings.merge_reply(10, 3).is_none() && gatherings.merge_reply(20, 3).is_none());
        match gatherings.merge_reply(30, 3) {
            Some(GatherStep::Answer(to, Sum { total: 66, .. })) => assert_eq!(to, test_conn_id(7)),
            other => panic!("{other:?}"),
        }
        assert!(gatherings.is_empty());
    }

    #[test]
    fn queued_requests_run_one_at_a_time_and_skip_closed_connections() {
        let mut gatherings = GatherQueue::default();
        (1..=3).for_each(|slot| gatherings.push(test_conn_id(slot), new_summing_gather(1)));
        let answered = |gatherings: &mut GatherQueue<Sum>| {
            assert!(
                !gatherings.has_work() && gatherings.start_next_gather(1).is_none(),
                "only one query may run at a time"
            );
            match gatherings.merge_reply(1, 1) {
                Some(GatherStep::Answer(conn, _)) => conn,
                other => panic!("{other:?}"),
            }
        };

        assert_eq!(gatherings.start_next_gather(1), Some(1));
        gatherings.cancel_queued_gather(test_conn_id(2));
        assert_eq!(
            answered(&mut gatherings),
            test_conn_id(1),
            "a query in flight should finish after its client disconnects"
        );
        assert!(gatherings.has_work() && !gatherings.is_empty());

        assert_eq!(gatherings.start_next_gather(1), Some(1));
        gatherings.cancel_queued_gather(test_conn_id(3));
        assert_eq!(answered(&mut gatherings), test_conn_id(3));
        assert!(gatherings.is_empty() && gatherings.start_next_gather(1).is_none());
    }
}
