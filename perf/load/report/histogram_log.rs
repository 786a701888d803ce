//! Writes and reads latencies in HdrHistogram's interval log format: one histogram of nanoseconds per second.

use std::io::{self, Read as _};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use flate2::read::ZlibDecoder;
use hdrhistogram::Histogram;
use hdrhistogram::serialization::interval_log::{IntervalLogIterator, IntervalLogWriterBuilder, LogEntry, Tag};
use hdrhistogram::serialization::{Deserializer, V2DeflateSerializer};
use serde::{Deserialize, Serialize};

use super::{Report, VERSION, Verdict};
use crate::load::input_file::{self, MemoryShare};
use aep_relay::internals::decode_text;

/// The format's tools expect each line's maximum in milliseconds.
const NANOSECONDS_PER_MILLISECOND: f64 = 1e6;
/// The format's tools take a timestamp of less than a year as relative to the start time.
const RELATIVE_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
const DASHBOARD_TAG: &str = "dashboards";
/// The start of the comment that holds a [`RunSummary`] as JSON.
const SUMMARY_PREFIX: &str = "aep-load run: ";
const INVALID: &str = "it is not an HdrHistogram log, or it is damaged";
/// The start of a compressed histogram.
const COMPRESSED_COOKIE: [u8; 4] = [0x1c, 0x84, 0x93, 0x14];
/// More than the encoded counts of any histogram: at most 6.3 million, of up to 9 bytes each.
const COUNTS_BYTES_MAX: u32 = 64 << 20;
/// About the size of the histogram in which each second is merged.
const MERGED_SECOND_BYTES: usize = 10 << 10;

#[derive(Debug)]
pub(super) struct HistogramLog {
    pub(super) intervals: Vec<Interval>,
    /// Logs of version 0.6.0 and of other programs have the default.
    pub(super) summary: RunSummary,
}

#[derive(Debug, PartialEq)]
pub(super) struct Interval {
    /// The time since the Unix epoch.
    pub(super) start: Duration,
    pub(super) length: Duration,
    pub(super) is_of_dashboards: bool,
    pub(super) times: Histogram<u64>,
}

/// The results of a run that its histograms do not show.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct RunSummary {
    pub(super) seconds: Option<f64>,
    pub(super) events_per_s: Option<f64>,
    pub(super) latencies: u64,
    /// The verdict of a run that did not pass, or the warning of one that did.
    pub(super) problem: Option<String>,
}

impl Report {
    pub(crate) fn histogram_log(&self) -> io::Result<Vec<u8>> {
        let mut log = Vec::new();
        let mut serializer = V2DeflateSerializer::new();
        let title = self.times.as_ref().or(self.dashboard_times.as_ref()).map_or("Nothing", |times| times.title);
        let began = self.began.unwrap_or(UNIX_EPOCH);
        let mut writer = IntervalLogWriterBuilder::new()
            .add_comment(&format!("aep-load {VERSION} {}: {title} in nanoseconds", self.scenario))
            .add_comment(&format!("{SUMMARY_PREFIX}{}", serde_json::to_string(&self.run_summary())?))
            .with_start_time(began)
            .with_base_time(began)
            .with_max_value_divisor(NANOSECONDS_PER_MILLISECOND)
            .begin_log_with(&mut log, &mut serializer)?;
        for (group, tag) in [(&self.times, None), (&self.dashboard_times, Tag::new(DASHBOARD_TAG))] {
            for (&second, times) in group.iter().flat_map(|group| &group.seconds) {
                let written = writer.write_histogram(times, Duration::from_secs(second), Duration::from_secs(1), tag);
                written.map_err(|error| io::Error::other(error.to_string()))?;
            }
        }
        Ok(log)
    }

    fn run_summary(&self) -> RunSummary {
        let (word, why) = self.verdict_text();
        let problem =
            if self.verdict() == Verdict::Sound { self.warning.clone() } else { Some(format!("{word}: {why}")) };
        RunSummary {
            seconds: self.figure_value("measured_s"),
            events_per_s: self.figure_value("events_per_s"),
            latencies: self.times.iter().chain(&self.dashboard_times).map(|times| times.whole.len()).sum(),
            problem,
        }
    }
}

/// Decodes a histogram. The library allocates the length that the header states, so that is checked first.
fn decode_histogram(encoded: &str) -> Option<Histogram<u64>> {
    let bytes = BASE64_STANDARD.decode(encoded).ok()?;
    // Each form starts with a cookie and a length, and the compressed one contains the other.
    let mut header = *bytes.first_chunk::<8>()?;
    if header.starts_with(&COMPRESSED_COOKIE) {
        ZlibDecoder::new(&bytes[header.len()..]).read_exact(&mut header).ok()?;
    }
    if u32::from_be_bytes(*header.last_chunk()?) > COUNTS_BYTES_MAX {
        return None;
    }
    Deserializer::new().deserialize(&mut bytes.as_slice()).ok()
}

/// Reads a log that has at least one histogram.
pub(super) fn read_log(path: &Path, memory: &mut MemoryShare) -> Result<HistogramLog, String> {
    let text = decode_text(&input_file::read(path)?).map_err(|error| format!("{INVALID}: {error}"))?;
    // Editors add blank lines or indentation, or remove the last line ending.
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let text: String = lines.flat_map(|line| [line, "\n"]).collect();
    let mut start = Duration::ZERO;
    let mut base = None;
    let mut intervals = Vec::new();
    for entry in IntervalLogIterator::new(text.as_bytes()) {
        match entry.map_err(|_| INVALID)? {
            LogEntry::StartTime(time) => start = time,
            LogEntry::BaseTime(time) => base = Some(time),
            LogEntry::Interval(interval) => {
                let times = decode_histogram(interval.encoded_histogram()).ok_or(INVALID)?;
                memory.take(times.distinct_values() * size_of::<u64>() + MERGED_SECOND_BYTES)?;
                let stamp = interval.start_timestamp();
                let base = base.unwrap_or(if stamp < RELATIVE_MAX { start } else { Duration::ZERO });
                intervals.push(Interval {
                    start: base.saturating_add(stamp),
                    length: interval.duration(),
                    is_of_dashboards: interval.tag() == Tag::new(DASHBOARD_TAG),
                    times,
                });
            }
        }
    }

    let comments = text.lines().filter_map(|line| line.strip_prefix('#')?.strip_prefix(SUMMARY_PREFIX));
    let summaries: Result<Vec<RunSummary>, _> = comments.map(serde_json::from_str).collect();
    // A file of concatenated logs has no single duration or rate.
    let combine = |one: RunSummary, other: RunSummary| RunSummary {
        latencies: one.latencies.saturating_add(other.latencies),
        problem: one.problem.or(other.problem),
        ..RunSummary::default()
    };
    let summary = summaries.map_err(|_| INVALID)?.into_iter().reduce(combine).unwrap_or_default();
    if intervals.is_empty() {
        let cause = summary.problem.map_or(String::new(), |problem| format!(", and its run reports: {problem}"));
        return Err(format!("it holds no histograms{cause}"));
    }
    Ok(HistogramLog { intervals, summary })
}
