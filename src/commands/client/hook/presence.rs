//! `--wait-while-away`: decides from a terminal's last input whether the user is at the desk.
//!
//! The kernel sets a terminal's access time when a program reads input from it, as `w` shows. Linux does that at most
//! once in 8 seconds, which is why `--away-after` has a minimum.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::mapping::HookInput;
use super::process::{AgentProcess, codex_terminals};

/// How often a wait searches for new terminals of Codex's daemon.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// The absence of the user, during which a question may wait for an answer through the relay.
#[derive(Clone)]
pub(super) struct UserAbsence {
    /// Empty if the agent has no prompt to which the user could return.
    terminals: Vec<PathBuf>,
    away_after: Duration,
    /// When `terminals` was filled, if the user can also return in a new terminal.
    searched: Option<Instant>,
}

impl UserAbsence {
    /// Starts to observe the agent's terminals. The error is the reason why the agent must ask at once.
    pub(super) fn begin(input: &HookInput<'_>, away_after: Duration) -> Result<Self, &'static str> {
        const UNKNOWN: &str = "the agent has no terminal that would show whether the user is away";
        let agent = AgentProcess::find(input).ok_or(UNKNOWN)?;
        if agent.has_no_prompt(input) {
            return Ok(Self { terminals: Vec::new(), away_after, searched: None });
        }
        let mut terminals = agent.terminals();
        terminals.retain(|terminal| terminal.exists());
        if terminals.is_empty() {
            return Err(UNKNOWN);
        }
        let mut absence = Self { terminals, away_after, searched: agent.has_clients().then(Instant::now) };
        if absence.is_over() { Err("the user is at the terminal") } else { Ok(absence) }
    }

    /// Returns whether one of the terminals has had recent input.
    pub(super) fn is_over(&mut self) -> bool {
        if self.searched.is_some_and(|searched| searched.elapsed() > SEARCH_INTERVAL) {
            (self.terminals, self.searched) = (codex_terminals(), Some(Instant::now()));
        }
        let mut inputs = self.terminals.iter().filter_map(|terminal| terminal.metadata().ok()?.accessed().ok());
        inputs.any(|input| input.elapsed().unwrap_or_default() < self.away_after)
    }
}
