//! Simulates crashes and graceful restarts.

use super::{World, wall_time};
use crate::engine::service::Admits;
use crate::protocol::simulation::machine::drain::ShutdownStage;
use crate::sessions::mail::SessionMail;
use crate::sessions::owner::SEQUENCES_RESERVED;
use crate::sessions::simulation::start_process;
use crate::store::SteppedStore;

impl World {
    /// Kills the process, losing all unwritten changes, and starts another.
    pub(super) fn crash_and_restart(&mut self) {
        self.gone.append(&mut self.listeners);
        for event in self.posts.drain(..).flat_map(|post| post.events) {
            self.sent[event].answered = self.clock;
        }
        let store = std::mem::replace(&mut self.store, SteppedStore::new());
        let (store, recovered) = store.crash(SEQUENCES_RESERVED);
        self.clock += 1;
        self.store = store;
        self.began = self.clock;
        let cores = self.random.pick_one(&[1, 2, 4]);
        let keys = (self.random.next_u64(), self.random.next_u64());
        self.machine = start_process(keys, cores, &self.limits, &self.store, recovered, wall_time(self.clock));
    }

    /// Drains the process, which must answer every request and write every change, and starts another.
    pub(super) fn drain_and_restart(&mut self) {
        self.store.set_failing(false);
        for core in 0..self.machine.cores.len() {
            self.advance_core_clock(core);
            let out = &mut self.machine.cores[core].out;
            out.admits = Admits::Everything;
            out.ingest_capacity = Admits::Everything;
        }

        let store = &mut self.store;
        self.machine.run_until_shut_down(&mut self.random, |machine, random, core| {
            if machine.cores[core].shutdown_stage() == ShutdownStage::Serve && random.is_true_with_odds(1, 3) {
                machine.begin_drain(core);
            }
            for (core, answer) in store.step(random.index_below(8)) {
                machine.post_from_database(core, SessionMail::from(answer));
            }
        });
        self.sync_clock();

        for core in &mut self.machine.cores {
            core.out.sockets.values_mut().for_each(|socket| {
                socket.window = usize::MAX;
                socket.flush();
            });
        }
        self.receive_all();
        assert!(self.posts.is_empty(), "every accepted POST should have a response");
        assert!(self.listeners.is_empty(), "every stream should have ended");

        while !self.store.is_idle() {
            let _nobody = self.store.step(usize::MAX);
        }
        self.crash_and_restart();
    }
}
