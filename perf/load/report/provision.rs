//! The resources that a run's load needs, and how each amount was found.

use serde_json::{Map, Value, json};

use super::figure::json_number;
use crate::load::unit_format::{format_bytes, format_number};

/// The JSON key and the label of each resource, in the order of [`Provision::amounts`].
const RESOURCES: [(&str, &str); 4] = [
    ("cpus", "CPUs"),
    ("memory_bytes", "memory"),
    ("outgoing_mbit_per_s", "outgoing Mbit/s"),
    ("history_bytes_per_hour", "disk per hour of history"),
];

/// An amount of one resource, with a sentence that says how it was found or why it was not.
#[derive(Debug)]
pub(crate) enum Amount {
    Measured(f64, String),
    Calculated(f64, String),
    Unknown(String),
}

impl Amount {
    /// Returns the value, its basis and the explanation.
    fn parts(&self) -> (Option<f64>, &'static str, &str) {
        match self {
            Self::Measured(value, how) => (Some(*value), "measured", how),
            Self::Calculated(value, how) => (Some(*value), "calculated", how),
            Self::Unknown(why) => (None, "unknown", why),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Provision {
    pub(crate) events_per_s: f64,
    /// CPUs, bytes of memory, outgoing Mbit/s, and bytes of disk per hour.
    pub(crate) amounts: [Amount; 4],
    /// The JSON key and the value of each measurement that only the amounts' explanations show.
    pub(crate) inputs: Vec<(&'static str, f64)>,
}

impl Provision {
    pub(super) fn title(&self) -> String {
        format!("To provision for the {} events/s that this run carried", format_number(self.events_per_s))
    }

    /// Returns whether the server's own use of resources is known.
    pub(super) fn has_server_usage(&self) -> bool {
        let [cpus, memory, ..] = &self.amounts;
        cpus.parts().0.or(memory.parts().0).is_some()
    }

    /// Returns the title, the amount and the explanation of the memory, or else of the CPUs.
    pub(super) fn headline(&self, is_memory: bool) -> (&'static str, String, &str) {
        let [cpus, memory, ..] = &self.amounts;
        let (title, amount, format): (_, _, fn(f64) -> String) = if is_memory {
            ("Memory to provision", memory, format_bytes)
        } else {
            ("CPUs to provision", cpus, format_number)
        };
        let (value, _, explanation) = amount.parts();
        (title, value.map_or("–".into(), format), explanation)
    }

    /// Returns each resource's label, amount, basis and explanation.
    pub(super) fn table_rows(&self) -> impl Iterator<Item = [String; 4]> {
        RESOURCES.iter().zip(&self.amounts).map(|(&(key, label), amount)| {
            let (value, basis, explanation) = amount.parts();
            let format = if key.contains("bytes") { format_bytes } else { format_number };
            [label.into(), value.map_or("–".into(), format), basis.into(), explanation.into()]
        })
    }

    pub(super) fn to_text(&self) -> String {
        let line = |[label, amount, basis, how]: [String; 4]| format!("  {label:24} {amount:>10}  {basis}: {how}\n");
        format!("{}:\n{}", self.title(), self.table_rows().map(line).collect::<String>())
    }

    pub(super) fn to_json(&self) -> Map<String, Value> {
        let members = RESOURCES.iter().zip(&self.amounts).map(|(&(key, _), amount)| {
            let (value, basis, explanation) = amount.parts();
            (key.to_owned(), json!({ "value": value.map(json_number), "basis": basis, "explanation": explanation }))
        });
        members.collect()
    }
}
