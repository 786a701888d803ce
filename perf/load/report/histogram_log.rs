//! Writes and reads latencies in HdrHistogram's interval log format: one histogram of nanoseconds per second.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use hdrhistogram::Histogram;
use hdrhistogram::serialization::interval_log::{IntervalLogIterator, IntervalLogWriterBuilder, LogEntry};
use hdrhistogram::serialization::{Deserializer, V2DeflateSerializer};

use super::per_second::Timings;
use super::{Report, VERSION};
use crate::load::failure::Failure;
use crate::load::latencies::{add_histogram, compact_histogram};

/// The format's tools expect each line's maximum in milliseconds.
const NANOSECONDS_PER_MILLISECOND: f64 = 1e6;
/// The format's tools take a timestamp of less than a year as relative to the start time.
const RELATIVE_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

impl Report {
    pub(crate) fn histogram_log(&self) -> io::Result<Vec<u8>> {
        let mut log = Vec::new();
        let mut serializer = V2DeflateSerializer::new();
        let title = self.times.as_ref().map_or("Nothing", |times| times.title);
        let mut writer = IntervalLogWriterBuilder::new()
            .add_comment(&format!("aep-load {VERSION} {}: {title} in nanoseconds", self.scenario))
            .with_start_time(self.began)
            .with_base_time(self.began)
            .with_max_value_divisor(NANOSECONDS_PER_MILLISECOND)
            .begin_log_with(&mut log, &mut serializer)?;
        for (&second, times) in self.times.iter().flat_map(|times| &times.seconds) {
            let written = writer.write_histogram(times, Duration::from_secs(second), Duration::from_secs(1), None);
            written.map_err(|error| io::Error::other(error.to_string()))?;
        }
        Ok(log)
    }

    /// Creates the report of the latencies in these logs, aligned by their clocks.
    pub(crate) fn from_histogram_logs(files: &[PathBuf]) -> Result<Self, Failure> {
        let mut intervals = Vec::new();
        for path in files {
            intervals.extend(
                read_log(path).map_err(|why| Failure::Usage(format!("cannot read {}: {why}", path.display())))?,
            );
        }
        let first = intervals.iter().map(|(start, _)| *start).min().unwrap_or_default();
        let mut whole = compact_histogram();
        let mut seconds = BTreeMap::new();
        for (start, times) in &intervals {
            add_histogram(&mut whole, times);
            let second = (*start - first).as_secs_f64().round() as u64;
            add_histogram(seconds.entry(second).or_insert_with(compact_histogram), times);
        }
        let mut report = Self::new("merge");
        report.began = UNIX_EPOCH.checked_add(first).unwrap_or(UNIX_EPOCH);
        report.conclusion = Some(format!("merged {} latencies; the logs hold no delivery checks", whole.len()));
        report.add_figure("latencies", whole.len() as f64);
        report.set_main_timings("latency", Timings { title: "Latency", whole, seconds });
        Ok(report)
    }
}

/// Returns a log's histograms, and their start times since the Unix epoch.
fn read_log(path: &Path) -> Result<Vec<(Duration, Histogram<u64>)>, String> {
    const INVALID: &str = "it is not an HdrHistogram log, or it is damaged";
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string())?;
    // Editors add a byte order mark or blank lines, change the line endings, or remove the last one.
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim).filter(|line| !line.is_empty());
    let text: String = lines.flat_map(|line| [line, "\n"]).collect();
    let mut start = Duration::ZERO;
    let mut base = None;
    let mut intervals = Vec::new();
    for entry in IntervalLogIterator::new(text.as_bytes()) {
        match entry.map_err(|_| INVALID)? {
            LogEntry::StartTime(time) => start = time,
            LogEntry::BaseTime(time) => base = Some(time),
            LogEntry::Interval(interval) => {
                let bytes = BASE64_STANDARD.decode(interval.encoded_histogram()).map_err(|_| INVALID)?;
                let times = Deserializer::new().deserialize(&mut bytes.as_slice()).map_err(|_| INVALID)?;
                let stamp = interval.start_timestamp();
                let base = base.unwrap_or(if stamp < RELATIVE_MAX { start } else { Duration::ZERO });
                intervals.push((base.saturating_add(stamp), times));
            }
        }
    }
    if intervals.is_empty() { Err("it holds no histograms".into()) } else { Ok(intervals) }
}
