//! The outage and the losses that a restart of the server caused.

use super::{GAP_NOTE, Report};
use crate::load::delivery_check::DeliveryCounts;
use crate::load::restart::RestartState;
use crate::load::unit_format::format_duration;

impl Report {
    /// Adds the results of `--restart`. Call it after adding those of the consumers and of the phase.
    pub(crate) fn add_restart_stats(&mut self, restart: &RestartState, tally: &DeliveryCounts) {
        let with_notice = tally.covered_by_gaps + tally.shed;
        self.add_figure("unconfirmed_at_disconnect", restart.unconfirmed_count() as f64);
        self.add_figure("lost_with_notice", with_notice as f64);
        if self.incomplete.is_none() {
            self.add_figure("lost_without_notice", tally.lost as f64);
        }

        // These consumers check every event, also after a gap notice.
        self.notes.retain(|note| note != GAP_NOTE);

        let disconnected = restart.disconnected_consumer_count();
        if disconnected > 0 {
            self.add_figure("consumers_not_back", disconnected as f64);
        } else if let Some(outage) = restart.longest_outage() {
            self.add_headline_figure("all_consumers_back_after_s", outage.as_secs_f64());
            let losses = match with_notice {
                0 => "nothing was lost".to_owned(),
                count => format!("{count} deliveries were lost with a notice and none without"),
            };
            self.conclusion = Some(format!("every consumer was back after {}; {losses}", format_duration(outage)));
        } else {
            self.incomplete.get_or_insert_with(|| "the server was not restarted during the run".into());
            return;
        }

        // The outage explains the latency, so there is no bottleneck to look for.
        self.schedule = None;
    }
}
