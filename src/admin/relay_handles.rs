//! The admin listener's access to the relay's state, cores and controls.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crossbeam_channel::Sender;
use tracing::info;

use crate::base::listen_address::ListenAddress;
use crate::engine::service::{ConnId, CoreId};
use crate::engine::{EngineHandle, Poster};
use crate::gateway::admin_queries::{AdminQuery, QuerySubject};
use crate::gateway::{NoMail, OneOf};
use crate::ops::config::ReloadError;
use crate::ops::health::RelayHealth;
use crate::ops::metrics::{AdminAction, AdminOutcome, CoreMetrics, Metrics};

use super::AdminMail;

/// The message type of the admin listener's event loop.
pub(crate) type AllAdminMail = OneOf<AdminMail, NoMail, NoMail>;

/// Process-wide controls and settings.
pub(crate) trait RelayControl: Send + Sync {
    /// Starts a graceful shutdown, as a signal does. `spread` overrides the configured time over which clients are
    /// disconnected.
    fn drain(&self, spread: Option<Duration>);
    /// Reloads the settings, blocking on file I/O. Returns the names of those that changed.
    ///
    /// # Errors
    /// Returns why the reload was refused. No setting has changed.
    fn reload(&self) -> Result<Vec<&'static str>, ReloadError>;
    /// Sets the log filter. `None` restores the configured filter.
    fn log_through(&self, filter: Option<&str>);
    /// Returns the `Authorization` header value that clients currently need, if any.
    fn authorization(&self) -> Option<String>;
    /// Returns each setting as JSON.
    fn settings(&self) -> Vec<Vec<u8>>;
    /// Returns the outcomes of recent reloads as JSON, newest first.
    fn reloads(&self) -> Vec<Vec<u8>>;
}

/// Handles to the relay that the admin listener monitors.
pub(crate) struct RelayHandles {
    /// The process id.
    pub pid: u32,
    /// The number of cores.
    pub cores: usize,
    /// The cores' metrics.
    pub metrics: Metrics,
    /// The admin listener's own metrics, which are summed with the cores'.
    pub(crate) own_metrics: Arc<CoreMetrics>,
    /// Liveness and readiness.
    pub(crate) health: Arc<RelayHealth>,
    /// The process's start time.
    pub started: SystemTime,
    /// The address of the client listener.
    pub address: ListenAddress,
    /// The highest capture level that `/tail` shows.
    pub capture: &'static str,
    /// The relay's engine.
    pub engine: EngineHandle,
    /// The process-wide controls.
    pub(crate) steering: Arc<dyn RelayControl>,
    /// Each core's query channel.
    pub queries: Vec<Sender<AdminQuery>>,
    /// Sends replies to the admin listener.
    pub(crate) poster: Poster<AllAdminMail>,
}

impl fmt::Debug for RelayHandles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RelayHandles").field("address", &self.address).finish_non_exhaustive()
    }
}

impl RelayHandles {
    /// Sends a numbered query to a core on behalf of `conn`. A core that has exited never replies.
    pub(super) fn query_core(&self, core: CoreId, subject: QuerySubject, conn: ConnId, number: u64) {
        let send = self.admin_message_sender();
        let reply = Box::new(move |answer| send(AdminMail::Report(conn, number, answer)));
        if let Some(queries) = self.queries.get(usize::from(core.0)) {
            let _gone = queries.send(AdminQuery { subject, reply });
            self.engine.wake_core(core);
        }
    }

    /// Returns a function with which another thread can send messages to the admin listener.
    pub(super) fn admin_message_sender(&self) -> impl Fn(AdminMail) + Send + 'static {
        let poster = self.poster.clone();
        move |mail| poster.send_fanout(CoreId(0), OneOf::First(mail))
    }

    /// Logs and counts an operator action, whether it was performed or refused.
    pub(super) fn record_action(&self, action: AdminAction, what: &str, outcome: AdminOutcome) {
        info!(action = action.word(), what, outcome = outcome.word(), "admin API request");
        self.own_metrics.admin_actions.increment((action, outcome));
    }
}
