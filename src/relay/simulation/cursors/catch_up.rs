//! Cursor consumers get through a backlog on a link that keeps breaking, and catch up with several subscriptions on one
//! connection.

use super::*;
use crate::protocol::simulation::for_each_seed;

/// Returns a world that evicts nothing, with every watcher connected at `now`.
fn world_without_evictions(seed: u64) -> CursorWorld {
    let mut world =
        (seed * 30..).step_by(3).map(|base| CursorWorld::new(base + seed % 3)).find(|world| world.is_roomy).unwrap();
    world.watchers.iter_mut().for_each(|watcher| watcher.cursor = "now".into());
    world.catch_up_and_check_consumers();
    world
}

impl CursorWorld {
    /// Runs some iterations of every core, without opening any socket's window.
    pub(super) fn run_iterations(&mut self, count: usize) {
        for core in (0..self.machine.cores.len()).cycle().take(count * self.machine.cores.len()) {
            self.machine.cores[core].out.admits = Admits::Everything;
            self.machine.run_iteration(core, &mut self.random);
            self.machine.check_invariants();
        }
        self.receive();
    }

    fn publish_until(&mut self, count: usize) {
        while self.published.len() < count {
            self.post_random_events();
            self.run_iterations(2);
        }
    }

    /// Reconnects the watchers until all are live, and breaks each connection after `bytes` bytes.
    fn resume_with_repeated_disconnects(&mut self, bytes: usize, attempts_max: usize) {
        for _ in 0..attempts_max {
            for index in 0..self.watchers.len() {
                if self.watchers[index].at.is_none() {
                    self.connect(index);
                    self.machine.socket(self.watchers[index].at.unwrap()).unwrap().window = bytes;
                }
            }
            self.run_iterations(150);
            let behind: Vec<usize> = (0..self.watchers.len()).filter(|index| !self.watchers[*index].is_live).collect();
            if behind.is_empty() {
                return;
            }
            behind.into_iter().for_each(|index| self.disconnect(index));
        }
        panic!("no progress on a link that breaks after {bytes} bytes");
    }
}

#[test]
fn a_backlog_is_delivered_despite_repeated_disconnects_and_a_restart() {
    for_each_seed(9, |seed| {
        let mut world = world_without_evictions(seed);
        // Half of the watchers leave with cursors whose entries are far apart.
        world.publish_until(60);
        for (index, cursor) in [(1, "start"), (4, "start")] {
            world.disconnect(index);
            world.watchers[index] =
                CursorConsumer { is_socket: index == 4, cursor: cursor.into(), ..CursorConsumer::default() };
        }

        (0..world.watchers.len()).for_each(|index| world.disconnect(index));
        world.publish_until(300);
        world.machine.run_until_idle(&mut world.random);
        world.receive();

        for index in 0..world.watchers.len() {
            world.connect(index);
            world.machine.socket(world.watchers[index].at.unwrap()).unwrap().window = 9000;
        }
        world.run_iterations(150);
        (0..world.watchers.len()).for_each(|index| world.disconnect(index));
        world.restart(false);

        // The backlog has about 45,000 bytes.
        world.resume_with_repeated_disconnects(4000, 60);
        world.catch_up_and_check_consumers();

        assert!(world.watchers.iter().all(|watcher| watcher.gaps == 0), "seed {seed}: a gap although nothing was lost");
    });
}

#[test]
fn stalled_subscriptions_on_one_websocket_deliver_each_event_once() {
    for_each_seed(30, |seed| {
        let mut world = world_without_evictions(seed);
        (0..world.watchers.len()).for_each(|index| world.disconnect(index));

        let at = world.machine.connect(0, SimRequest::websocket_upgrade("/socket"));
        let subscribe = |filter: usize, cursor: &str| {
            format!(r#"{{"type":"subscribe","id":{filter},"filter":{},"cursor":"{cursor}"}}"#, FILTERS[filter])
                .into_bytes()
        };
        let hello = r#"{"type":"hello","versions":["0.1"]}"#.into();
        world.machine.socket(at).unwrap().inbox.extend([hello, subscribe(1, "now"), subscribe(2, "now")]);
        world.machine.run_until_idle(&mut world.random);

        for step in 0..40 {
            world.machine.socket(at).unwrap().window = world.random.pick_one(&[0, 0, 0, 500, 3000, usize::MAX]);
            if step == 20 {
                // This replay competes with the catch-ups of the others.
                world.machine.socket(at).unwrap().inbox.push_back(subscribe(3, "start"));
            }
            world.publish_until(step * 8);
            world.count_catching_up_subscriptions();
        }
        world.machine.run_until_idle(&mut world.random);

        let mut bytes = &world.machine.socket(at).unwrap().received[..];
        let mut received = Vec::new();
        while let Some(len) = frame_len(bytes) {
            let frame: Value = serde_json::from_slice(&bytes[if bytes[1] == 126 { 4 } else { 2 }..len]).unwrap();
            assert!(!["gap", "dropped", "closing"].contains(&frame["type"].as_str().unwrap()), "seed {seed}: {frame}");
            received.extend(frame["seq"].as_u64().map(|seq| seq as usize));
            bytes = &bytes[len..];
        }

        received.sort_unstable();
        let is_wanted = |index: &usize| (1..=3).any(|filter| world.published[*index].matches(filter));
        assert_eq!(received, (0..world.published.len()).filter(is_wanted).collect::<Vec<_>>(), "seed {seed}");
        assert!(world.stalls > 0, "seed {seed}: no subscription fell behind");
    });
}
