//! Finds out whether the relay has evicted sessions of this run, which live consumers do not notice.

use super::arguments::ServerKind;
use super::failure::Failure;
use super::report::Report;
use super::run_state::RunState;
use super::target_server::{Target, metric_sum};

/// Adds a figure, and a note if the relay could not keep all sessions of the run. `metrics` serves its metrics.
pub(crate) fn report_evicted_sessions(target: &Target, metrics: &Target, shared: &RunState, report: &mut Report) {
    let counts = (0..).zip(shared.published_counts());
    let written: Vec<u32> = counts.filter(|(_, events)| *events > 0).map(|(session, _)| session).collect();
    let total = written.len() as u64;
    if target.kind != ServerKind::Aep {
        return;
    }
    if total < 2 {
        return report.add_rare_count("evicted_sessions", 0);
    }

    let (kept, other_limit) = match metrics.fetch_metrics() {
        Ok(metrics) => (Some(exceeded_session_limit(&metrics).unwrap_or(total)), ""),
        // A restart also removes sessions from the list.
        Err(_) if shared.restart.get().is_some() => return,
        // A scoped token or a proxy may hide the metrics. The list of sessions does not say which limit was reached.
        Err(Failure::Refused { .. } | Failure::WrongProtocol(_)) => {
            (count_listed_sessions(target, shared, &written), ", and check AEP_BUFFER_BYTES")
        }
        Err(_) => return,
    };
    // If the run's sessions fit, the relay has evicted only those of earlier runs.
    let Some(kept) = kept else { return };
    report.add_rare_count("evicted_sessions", total.saturating_sub(kept));
    if kept >= total {
        return;
    }

    let note = format!(
        "the relay kept only {kept} of the {total} sessions, so consumers that resume will miss events, and the CPU \
         and memory figures do not hold for this fleet; raise AEP_MAX_SESSIONS to at least {total}{other_limit}"
    );
    if !report.notes.contains(&note) {
        report.notes.push(note);
    }
}

/// Returns `AEP_MAX_SESSIONS` if it has cost events. With a stored history or in a cluster, it never does.
fn exceeded_session_limit(metrics: &str) -> Option<u64> {
    if metric_sum(metrics, "aep_relay_active_sessions_evicted_total")? == 0 {
        return None;
    }
    metric_sum(metrics, r#"aep_relay_limit{what="max-sessions"}"#)
}

/// Returns how many of these sessions the relay lists, or `None` if the token can see none of them.
fn count_listed_sessions(target: &Target, shared: &RunState, sessions: &[u32]) -> Option<u64> {
    let listed = target.buffered_counts_per_session().ok()?;
    let count = sessions.iter().filter(|session| listed.contains_key(&shared.session_name(**session))).count();
    (count > 0).then_some(count as u64)
}
