//! Generates `docs/reference/metrics.md` from the exposition, so that the page lists exactly what `/metrics` serves.
//!
//! This needs Linux, because the `process_` metrics come from `/proc`.

use std::collections::{BTreeMap, BTreeSet};

use super::{Format, Metrics};
use crate::limits::Limits;
use crate::ops::generated_doc_tests::{assert_generated_page_is_current, markdown_cell};

const INTRODUCTION: &str = "\
# Metrics

This page lists every metric at `/metrics`. [Monitoring](../guide/monitoring.md) covers scraping and alerts. Metrics
about principals have the label `principal`, which holds a token's name, a JWT's subject, `anonymous`, or the name of a
[shared limit](access-control.md#shared-limits). A principal has no series while its value is 0. A JWT subject has none
until it publishes or has its own `[[auth.limit]]` entry, so viewers add no series. To count them, add a shared limit.
";

/// Each metric type, with the heading of its section.
const SECTIONS: [(&str, &str); 3] = [("counter", "Counters"), ("gauge", "Gauges"), ("histogram", "Histograms")];
/// Labels whose values depend on the machine or the build. The page omits their values.
const VARYING_LABELS: [&str; 3] = ["core", "version", "commit"];
/// The label of a histogram's buckets, which the page omits.
const BUCKET_LABEL: &str = "le";

/// One metric, as the exposition describes it.
struct MetricFamily<'a> {
    name: &'a str,
    kind: &'a str,
    help: &'a str,
    /// The values of each label.
    labels: BTreeMap<&'a str, BTreeSet<&'a str>>,
}

#[test]
fn the_metrics_reference_page_is_current() {
    assert_generated_page_is_current("docs/reference/metrics.md", "src/ops/metrics/mod.rs", &render_page());
}

fn render_page() -> String {
    let exposition = exposition_with_all_limits();
    let mut families: Vec<MetricFamily<'_>> = exposition.split("# HELP ").skip(1).map(parse_family).collect();
    families.sort_by_key(|family| family.name);
    let mut page = INTRODUCTION.to_owned();
    for (kind, heading) in SECTIONS {
        page.push_str(&format!("\n## {heading}\n\n| Metric | Meaning |\n|---|---|\n"));
        page.extend(families.extract_if(.., |family| family.kind == kind).map(|family| table_line(&family)));
    }
    assert!(families.is_empty(), "a metric has a type that is missing from SECTIONS");
    page
}

fn exposition_with_all_limits() -> String {
    let mut limits = Limits { sessions: true, ..Limits::default() };
    limits.devices.on = true;
    Metrics::new(1).with_limits(&limits).exposition(Format::Text)
}

/// Parses the text between one `# HELP ` and the next.
fn parse_family(text: &str) -> MetricFamily<'_> {
    let mut lines = text.lines();
    let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
    let (_, kind) = lines.next().unwrap().rsplit_once(' ').unwrap();
    let mut labels: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (label, value) in lines.flat_map(parse_labels).filter(|(label, _)| *label != BUCKET_LABEL) {
        labels.entry(label).or_default().insert(value);
    }
    MetricFamily { name, kind, help, labels }
}

/// Returns the label names and values of a sample such as `name{a="1",b="2"} 0`.
fn parse_labels(sample: &str) -> impl Iterator<Item = (&str, &str)> {
    let list = sample.split(['{', '}']).nth(1).unwrap_or_default();
    let pairs = list.split(',').filter_map(|pair| pair.split_once('='));
    pairs.map(|(label, value)| (label, value.trim_matches('"')))
}

fn table_line(family: &MetricFamily<'_>) -> String {
    let labels: String = family.labels.iter().map(|(label, values)| label_line(label, values)).collect();
    format!("| `{}` | {}{labels} |\n", family.name, markdown_cell(family.help))
}

fn label_line(label: &str, values: &BTreeSet<&str>) -> String {
    if VARYING_LABELS.contains(&label) {
        return format!("<br>Label `{label}`.");
    }
    let values: Vec<String> = values.iter().map(|value| format!("`{value}`")).collect();
    format!("<br>Label `{label}`: {}.", values.join(", "))
}
