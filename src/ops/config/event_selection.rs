//! The conditions on the events that a command reads.

/// The events that a command reads.
#[derive(Debug, Clone, Default)]
pub(crate) struct EventSelection {
    /// The accepted values of `session`, `type` and `agent`.
    pub(crate) having: Vec<(&'static str, Vec<String>)>,
    /// The lowest severity to show.
    pub(crate) severity: Option<String>,
    /// Further conditions, as a JSON filter.
    pub(crate) filter: Option<String>,
    /// The capture ceiling.
    pub(crate) capture: Option<String>,
}
