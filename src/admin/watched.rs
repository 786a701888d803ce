//! The process that is watched: what there is to read of it, and how its cores are asked.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crossbeam_channel::Sender;
use tracing::info;

use crate::base::listen_address::ListenAddress;
use crate::engine::service::{ConnId, CoreId};
use crate::engine::{EngineHandle, Poster};
use crate::gateway::watch::{About, Inquiry};
use crate::gateway::{NoMail, OneOf};
use crate::ops::config::ReloadError;
use crate::ops::metrics::{AdminAction, AdminLabels, AdminOutcome, CoreMetrics, Metrics};
use crate::ops::vitals::Vitals;

use super::AdminMail;

/// The mail of the admin listener's engine.
pub type AllAdminMail = OneOf<AdminMail, NoMail, NoMail>;

/// What may be done to the process as a whole, and how it is set.
pub trait Steerable: Send + Sync {
    /// Ends it as a signal does, over another time than the one that is set if there is one.
    fn drain(&self, spread: Option<Duration>);
    /// Has it read its settings anew. Waits for files. Returns the names of those that differ.
    ///
    /// # Errors
    /// Nothing has changed, for that reason.
    fn reload(&self) -> Result<Vec<&'static str>, ReloadError>;
    /// Has the log go through that filter; with none, through the one that is set.
    fn log_through(&self, filter: Option<&str>);
    /// The `Authorization` that clients need now.
    fn authorization(&self) -> Option<String>;
    /// Every setting, as JSON.
    fn settings(&self) -> Vec<Vec<u8>>;
    /// What came of the last reloads, as JSON, the last one first.
    fn reloads(&self) -> Vec<Vec<u8>>;
}

/// See the module.
pub struct WatchedRelay {
    /// The process's number.
    pub pid: u32,
    /// How many cores serve.
    pub cores: usize,
    /// What they count.
    pub metrics: Metrics,
    /// What the listener counts itself, added up with the cores'.
    pub own_metrics: Arc<CoreMetrics>,
    /// How the process is.
    pub vitals: Arc<Vitals>,
    /// When it began.
    pub started: SystemTime,
    /// Where clients are served.
    pub address: ListenAddress,
    /// The highest capture level that viewers are shown.
    pub capture: &'static str,
    /// The engine that is watched.
    pub engine: EngineHandle,
    /// What may be done to it.
    pub steering: Arc<dyn Steerable>,
    /// Takes the questions to each core.
    pub questions: Vec<Sender<Inquiry>>,
    /// Takes the answers.
    pub poster: Poster<AllAdminMail>,
}

impl fmt::Debug for WatchedRelay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchedRelay").field("address", &self.address).finish_non_exhaustive()
    }
}

impl WatchedRelay {
    /// Asks a core for something that a connection here waits for, under that number. One that is no more never
    /// answers.
    pub(super) fn ask(&self, core: CoreId, about: About, conn: ConnId, number: u64) {
        let tell = self.teller();
        let reply = Box::new(move |answer| tell(AdminMail::Report(conn, number, answer)));
        if let Some(questions) = self.questions.get(usize::from(core.0)) {
            let _gone = questions.send(Inquiry { about, reply });
            self.engine.rouse(core);
        }
    }

    /// What another thread tells the listener with.
    pub(super) fn teller(&self) -> impl Fn(AdminMail) + Send + 'static {
        let poster = self.poster.clone();
        move |mail| poster.send_fanout(CoreId(0), OneOf::First(mail))
    }

    /// An operator has done something, or was not let.
    pub(super) fn note_action(&self, action: AdminAction, what: &str, outcome: AdminOutcome) {
        info!(action = action.word(), what, outcome = outcome.word(), "admin API request");
        self.own_metrics.admin_actions.increment(AdminLabels { action, outcome });
    }
}
