//! Reads the results that an earlier run printed with `--json`.

use std::path::Path;

use aep_relay::internals::{decode_text, with_invisible_character};
use serde_json::Value;

use super::failure::Failure;
use super::input_file;

/// The options with a value that do not change the load.
const NOT_OF_THE_LOAD: [&str; 11] = [
    "--baseline",
    "--fail-if",
    "--histograms",
    "--jwt-secret-file",
    "--metrics-token-file",
    "--metrics-url",
    "--pid",
    "--report",
    "--target",
    "--token-file",
    // Stored reports of release 0.11.0 can have this name for `--target`.
    "--url",
];

#[derive(Debug)]
pub(crate) struct Baseline {
    pub(crate) results: Value,
}

impl Baseline {
    /// Reads the results of a run of `scenario`. Fails unless that run was complete and had no delivery error.
    pub(crate) fn read(path: &Path, scenario: &str) -> Result<Self, Failure> {
        let unusable = |why: String| Failure::Usage(format!("--baseline: cannot use {}: {why}", path.display()));
        let bytes = input_file::read(path).map_err(unusable)?;
        let text = decode_text(&bytes).map_err(|error| unusable(error.to_string()))?;
        let not_results = "it is not the output of aep-load --json";
        let results: Value = serde_json::from_str(&text)
            .map_err(|error| unusable(with_invisible_character(format!("{not_results}: {error}"), &text, None)))?;

        let (Some(earlier), Some(figures)) = (results["scenario"].as_str(), results["figures"].as_object()) else {
            return Err(unusable(not_results.into()));
        };
        if results["sound"] != true {
            return Err(unusable("its run failed or was incomplete".into()));
        }
        if earlier != scenario {
            return Err(unusable(format!("it holds a run of `{earlier}`, not of `{scenario}`")));
        }
        if let Some((name, value)) = figures.iter().find(|(_, value)| !value.is_number() && !value.is_null()) {
            return Err(unusable(format!("the figure {name} is {value}, which is not a number")));
        }
        Ok(Self { results })
    }

    pub(crate) fn figure_value(&self, name: &str) -> Option<f64> {
        self.results["figures"][name].as_f64()
    }

    /// Returns a top-level string, such as `date`.
    pub(crate) fn text(&self, key: &str) -> &str {
        self.results[key].as_str().unwrap_or("unknown")
    }

    /// Returns the arguments that describe the earlier run's load, if they differ from those among `arguments`.
    pub(crate) fn load_if_different(&self, arguments: &[String]) -> Option<String> {
        let earlier = self.results["arguments"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let earlier = load_arguments(earlier);
        (earlier != load_arguments(arguments.iter().map(String::as_str))).then(|| earlier.join(" "))
    }
}

fn load_arguments<'a>(arguments: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut words = arguments.flat_map(|word| word.splitn(if word.starts_with("--") { 2 } else { 1 }, '='));
    let mut load = Vec::new();
    while let Some(word) = words.next() {
        if NOT_OF_THE_LOAD.contains(&word) {
            words.next();
        } else if word != "--json" {
            load.push(word);
        }
    }
    load
}
