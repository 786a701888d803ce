//! Cursor consumers of a relay with a stored history, whose disk is slow or fails, and which crashes often.

use std::time::Duration;

use super::*;
use crate::protocol::simulation::{for_each_seed, runs_every_seed};
use crate::relay::simulation::disk::FOREVER;

impl CursorWorld {
    fn with_stored_history(seed: u64, age: Duration) -> Self {
        let mut world = Self::new(seed);
        world.disk = Some(SimulatedDisk::attach_to_relays(&mut world.machine, SimulatedDisk::empty_database(age), 1));
        // Memory evicts as the seed decides, but only the age limit loses events.
        world.is_roomy = age == FOREVER;
        world.is_cramped = age != FOREVER;
        world
    }

    /// Continues the stored history with the new machine, and repeats the POSTs that were not answered.
    pub(super) fn resume_stored_history(&mut self, disk: Rc<RefCell<SimulatedDisk>>, unanswered: Vec<(usize, String)>) {
        let (database, now_ms) = SimulatedDisk::crash(disk);
        self.disk = Some(SimulatedDisk::attach_to_relays(&mut self.machine, database, now_ms));
        for (session, lines) in unanswered {
            // The events may be stored already. Live consumers then get them again, as they get any duplicate.
            let count = lines.lines().count();
            let events = self.published.iter_mut().rev().filter(|event| event.session == session);
            events.take(count).for_each(|event| event.is_resent = true);
            self.send_post(session, lines);
        }
    }

    /// Changes the disk's condition at random, and lets time pass.
    pub(super) fn randomize_disk_condition(&mut self) {
        let Some(disk) = self.disk.clone() else { return };
        disk.borrow_mut().advance_time(20);
        match self.random.number_below(200) {
            0 => disk.borrow_mut().set_failing(true),
            1..=5 => disk.borrow_mut().set_failing(false),
            6 => disk.borrow_mut().stall_for_iterations(100),
            7 | 8 => {
                drop(disk);
                self.restart(true);
            }
            _ => {}
        }
    }

    /// Checks that every published event is stored exactly once.
    fn check_events_stored_once(&mut self) {
        let mut held = self.retained_events();
        held.sort_unstable();
        assert_eq!(held, (0..self.published.len()).collect::<Vec<_>>());
    }
}

/// Runs the simulation, and checks that the disk has failed and that only the age limit has caused gaps.
fn run_seeds(age: Duration) {
    let mut gaps = 0;
    let mut refusals = 0;
    for_each_seed(SEEDS / 10, |seed| {
        let mut world = CursorWorld::with_stored_history(seed, age);
        world.run();
        if age == FOREVER {
            world.check_events_stored_once();
        }
        gaps += world.watchers.iter().map(|watcher| watcher.gaps).sum::<usize>();
        refusals += world.refusals;
    });
    assert!(age != FOREVER || gaps == 0, "{gaps} gaps without an age limit");
    let is_covered = refusals > 0 && (age == FOREVER || gaps > 0);
    assert!(!runs_every_seed() || is_covered, "{gaps} gaps, {refusals} refused POSTs");
}

#[test]
fn crashes_and_a_slow_or_failing_disk_lose_no_accepted_event_and_cause_no_gap() {
    run_seeds(FOREVER);
}

#[test]
fn events_that_the_age_limit_removes_are_delivered_or_covered_by_a_gap() {
    run_seeds(Duration::from_millis(300));
}

#[test]
fn the_cursor_of_one_session_resumes_all_sessions_while_other_owners_wait_for_the_disk() {
    for_each_seed(12, |seed| {
        let mut world = CursorWorld::with_stored_history(seed, FOREVER);
        world.watchers =
            vec![CursorConsumer { filter: ONE_SESSION, cursor: "now".into(), ..CursorConsumer::default() }];
        world.catch_up_and_check_consumers();
        // The cursor is ahead of the other owners if its session has the newest event.
        while world.published.last().is_none_or(|newest| newest.session != 0) {
            world.post_random_events();
            world.machine.run_until_idle(&mut world.random);
            world.receive();
        }
        world.disk.as_ref().unwrap().borrow_mut().stall_for_iterations(1000);
        (0..4 * SESSIONS).for_each(|_| world.post_random_events());
        world.run_iterations(5);
        world.reconnect_without_filter(0);
        world.connect(0);
        world.run_iterations(20);
        world.catch_up_and_check_consumers();
        assert_eq!(world.watchers[0].gaps, 0, "seed {seed}");
    });
}
