//! The outage and the losses that a restart of the server caused.

use super::{GAP_NOTE, Report};
use crate::load::delivery_check::DeliveryCounts;
use crate::load::history_check::HistoryOutcome;
use crate::load::restart::RestartState;
use crate::load::unit_format::format_duration;

const LOST_HISTORY_NOTE: &str = "to keep events through a restart, run the old and the new relay with AEP_HISTORY=on \
    and the same AEP_DATA_DIR, or on the same NATS stream; AEP_SNAPSHOT covers only a graceful restart";

impl Report {
    /// Adds the results of `--restart`. Call it after adding those of the consumers and of the phase.
    pub(crate) fn add_restart_stats(
        &mut self,
        restart: &RestartState,
        tally: &DeliveryCounts,
        history: Option<HistoryOutcome>,
    ) {
        let with_notice = tally.covered_by_gaps + tally.shed;
        self.add_figure("unconfirmed_at_disconnect", restart.unconfirmed_count() as f64);
        self.add_figure("lost_with_notice", with_notice as f64);
        if self.incomplete.is_none() {
            self.add_figure("lost_without_notice", tally.lost as f64);
        }

        // These consumers check every event, also after a gap notice.
        self.notes.retain(|note| note != GAP_NOTE);
        if let Some(history) = history {
            self.add_history_outcome(history);
        }

        let disconnected = restart.disconnected_consumer_count();
        self.add_rare_count("consumers_not_back", disconnected);
        if let Some(outage) = restart.longest_outage().filter(|_| disconnected == 0) {
            self.add_headline_figure("all_consumers_back_after_s", outage.as_secs_f64());
            let losses = match with_notice {
                0 if self.history_kept == Some(true) => "nothing was lost".to_owned(),
                0 => "consumers missed no delivery".to_owned(),
                count => format!("{count} deliveries were lost with a notice and none without"),
            };
            self.conclusion = Some(format!("every consumer was back after {}; {losses}", format_duration(outage)));
        } else if disconnected == 0 {
            self.incomplete.get_or_insert_with(|| "the server was not restarted during the run".into());
            return;
        }

        // The outage explains the latency, so there is no bottleneck to look for.
        self.schedule = None;
    }

    fn add_history_outcome(&mut self, history: HistoryOutcome) {
        match history {
            HistoryOutcome::Kept => {
                self.history_kept = Some(true);
                self.add_rare_count("missing_from_history", 0);
            }
            HistoryOutcome::Unknown(why) => self.add_warning(&format!("the relay may have lost its history: {why}")),
            HistoryOutcome::Lost { missing } => {
                let mut warning = "the relay lost its history".to_owned();
                if let Some((missing, published)) = missing.zip(self.figure_value("published")) {
                    self.add_figure("missing_from_history", missing as f64);
                    warning.push_str(&format!(": {missing} of the {published} published events are gone"));
                }
                self.history_kept = Some(false);
                self.add_warning(&warning);
                self.notes.push(LOST_HISTORY_NOTE.into());
            }
        }
    }
}
