//! A stored history with thousands of sessions, which a test's relay can start from.

use std::fs;
use std::path::PathBuf;
use std::sync::LazyLock;

use super::{Options, Relay, event, scratch_directory};

pub const COUNT: usize = 3000;
/// The sessions are written in batches of this size, in the order of their numbers.
pub const BATCH: usize = 20;

/// Returns the name of a session. The names are as long as a UUID, and do not sort like their numbers.
pub fn session_name(number: usize) -> String {
    format!("old-{:032}", number * 1237 % COUNT)
}

fn session_event(number: usize) -> String {
    event(&session_name(number), 0).id(&session_name(number)).kind("session.started").agent("retired").build()
}

/// Returns the events that every relay starts with, which are none unless `TEST_HISTORY` is set.
pub fn preloaded_events() -> Vec<String> {
    (0..if is_preloading_enabled_by_env() { COUNT } else { 0 }).map(session_event).collect()
}

pub(super) fn is_preloading_enabled_by_env() -> bool {
    std::env::var_os("TEST_HISTORY").is_some()
}

static ORIGINAL: LazyLock<PathBuf> = LazyLock::new(|| {
    let directory = scratch_directory("old-sessions");
    let mut options = Options::default();
    options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display());
    let mut relay = Relay::spawn(options);
    Vec::from_iter((0..COUNT).map(session_event)).chunks(BATCH).for_each(|batch| relay.publish(batch));
    assert!(relay.terminate().success());
    directory
});

impl Options {
    /// Gives the relay its own copy of the history.
    pub fn with_preloaded_history(&mut self) -> &mut Self {
        let directory = scratch_directory("history");
        for file in fs::read_dir(&*ORIGINAL).unwrap().map(Result::unwrap) {
            fs::copy(file.path(), directory.join(file.file_name())).unwrap();
        }
        self.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display())
    }
}
