//! Delivers messages from cores and background threads. Each sender has two FIFO lanes to each core, and different
//! lanes interleave randomly.

use std::hash::Hash;
use std::sync::atomic::Ordering;

use crate::engine::service::{Admits, CoreId, Mail};
use crate::protocol::Protocol;
use crate::protocol::simulation::machine::drain::ShutdownStage;
use crate::protocol::simulation::machine::{LaneEntry, SimEngine};
use crate::protocol::simulation::outbox::SizedMail;
use crate::protocol::simulation::outbox::{FANOUT, INGEST};
use crate::protocol::simulation::random::Random;

impl<P: Protocol> SimEngine<P> {
    /// Moves a core's outgoing messages into the receivers' lanes.
    pub(in crate::protocol::simulation) fn dispatch_outgoing_mail(&mut self, from: usize) {
        while let Some((ingest, to, mail)) = self.cores[from].out.mail.pop_front() {
            let lane = if ingest { INGEST } else { FANOUT };
            self.cores[usize::from(to.0)].lanes[lane][from].push_back(LaneEntry::Mail(mail));
        }
    }

    /// Sends a message from a background thread. The message is lost if the core has exited.
    pub(crate) fn post_from_background(&mut self, to: usize, lane: usize, mail: P::Mail) {
        let outside = self.cores.len();
        let mail = SizedMail::new(mail);
        let core = &mut self.cores[to];
        if core.shutdown_stage() != ShutdownStage::Leave {
            if lane == INGEST {
                self.ingest_bytes[to].fetch_add(mail.weight, Ordering::Relaxed);
            }
            core.lanes[lane][outside].push_back(LaneEntry::Mail(mail));
        }
    }

    /// Returns the backpressure that a background thread sees on a core's ingest lane.
    pub(crate) fn ingest_backpressure(&self, to: usize) -> Admits {
        Admits::for_queue_size(self.ingest_bytes[to].load(Ordering::Relaxed), self.ingest_bytes_max)
    }

    pub(in crate::protocol::simulation) fn deliver_mail(&mut self, core: usize, random: &mut Random) {
        let all = random.is_true_with_odds(1, 2);
        let outside = self.cores.len();
        loop {
            let node = &mut self.cores[core];
            let waiting: Vec<(usize, usize)> = (INGEST..=FANOUT)
                .flat_map(|lane| (0..node.lanes[lane].len()).map(move |from| (lane, from)))
                .filter(|(lane, from)| !node.lanes[*lane][*from].is_empty())
                .collect();
            if waiting.is_empty() || (!all && random.is_true_with_odds(1, 8)) {
                return;
            }

            let (lane, from) = waiting[random.index_below(waiting.len())];
            (lane, from).hash(&mut node.out.trace);
            match node.lanes[lane][from].pop_front() {
                Some(LaneEntry::Mail(SizedMail { mail, weight })) => {
                    assert_eq!(mail.group(), P::GROUP, "a message must have its protocol's backpressure group");
                    if lane == INGEST {
                        self.ingest_bytes[core].fetch_sub(weight, Ordering::Relaxed);
                    }
                    let from = if from == outside { CoreId::OUTSIDE } else { CoreId(u16::try_from(from).unwrap()) };
                    node.protocol.on_mail(&mut node.out, from, mail);
                }
                Some(LaneEntry::End) => node.ends[lane] += 1,
                None => return,
            }
            self.dispatch_outgoing_mail(core);
        }
    }
}
