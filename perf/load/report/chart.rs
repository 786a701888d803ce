//! The report's SVG charts: times by percentile, and throughput over time, with one line per run.
//!
//! The percentile axis is logarithmic, with one "nine" per step: 90, 99, 99.9 %.

use hdrhistogram::Histogram;
use plotters::coord::Shift;
use plotters::coord::ranged1d::{Ranged, ValueFormatter};
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::figure::time;
use crate::load::span::Slice;
use crate::palette::{BASELINE, FAINT, GRID, MAIN, MINOR, TEXT, titled};

/// Samples required above a percentile to plot it. With fewer, the curve would show individual events.
const TAIL_SAMPLES_MIN: f64 = 5.0;
/// The end of the percentile axis: 99.999 %.
const NINES_MAX: f64 = 5.0;
/// Percentiles that are marked on every curve.
const MARKED: [f64; 3] = [50.0, 99.0, 99.9];
/// The chart's size in pixels. It is small, so that the text is not scaled down on a phone.
const SIZE: (u32, u32) = (480, 300);
/// The font and its size. `plotters` draws text a fifth smaller.
const FONT: (&str, u32) = ("sans-serif", 16);

type DrawResult = Result<(), DrawingAreaErrorKind<std::io::Error>>;

/// A run's name (empty if there is only one run) and its data.
pub(super) type Run<T> = (&'static str, T);

#[derive(Debug)]
pub(super) struct Chart {
    pub(super) svg: String,
    /// Each run's colour and caption.
    pub(super) legend: Vec<(RGBColor, String)>,
}

/// Returns a run's colour. The last run is the subject, and the others are baselines.
fn colour(place: usize, runs: usize) -> RGBColor {
    if place + 1 == runs { MAIN } else { BASELINE }
}

/// Returns a percentile's number of nines: 2 for 99 %.
fn nines(percentile: f64) -> f64 {
    -(1.0 - percentile / 100.0).log10()
}

/// Returns how many nines `samples` support, or `None` if they do not support the median.
fn reach(samples: u64) -> Option<f64> {
    let reach = (samples as f64 / TAIL_SAMPLES_MIN).log10().min(NINES_MAX);
    (reach >= nines(50.0)).then_some(reach)
}

/// Plots histograms of nanoseconds by percentile.
pub(super) fn curve(title: &str, runs: &[Run<Histogram<u64>>]) -> Option<Chart> {
    let value =
        |times: &Histogram<u64>, nines: f64| (times.value_at_quantile(1.0 - 10_f64.powf(-nines)) as f64 / 1e3).max(0.1);
    let lines: Vec<(RGBColor, f64, &Run<Histogram<u64>>)> = (runs.iter().enumerate())
        .filter_map(|(place, run)| Some((colour(place, runs.len()), reach(run.1.len())?, run)))
        .collect();
    let end = lines.iter().map(|(_, reach, _)| *reach).reduce(f64::max)?;
    let least = lines.iter().map(|(_, _, (_, times))| value(times, 0.0)).fold(f64::MAX, f64::min);
    let greatest = lines.iter().map(|(_, reach, (_, times))| value(times, *reach)).fold(0.0, f64::max);
    let (low, high) = padded_range(least, greatest);
    let marked = |reach: f64| MARKED.into_iter().filter(move |percentile| nines(*percentile) <= reach + 1e-9);
    let svg = draw(title, |area| {
        let (bold, light) = percentiles(end);
        let (bold_times, light_times) = decades(low, high);
        let mut chart = ChartBuilder::on(&area)
            .margin(8)
            .margin_right(18)
            .x_label_area_size(44)
            .y_label_area_size(66)
            .build_cartesian_2d(
                (1.0..10_f64.powf(end)).log_scale().with_key_points(bold).with_light_points(light),
                (low..high).log_scale().with_key_points(bold_times).with_light_points(light_times),
            )?;
        mesh(&mut chart, "percentile", "", &|rarity| percentile_label(*rarity), &|micros| time(*micros))?;
        let mark =
            |times: &Histogram<u64>, percentile| (10_f64.powf(nines(percentile)), value(times, nines(percentile)));
        // Draw the stems first, so that the curves cover them.
        for (_, reach, (_, times)) in &lines {
            let stems = marked(*reach).map(|percentile| mark(times, percentile));
            chart.draw_series(stems.map(|at| PathElement::new([(at.0, low), at], FAINT.stroke_width(1))))?;
        }
        for (colour, reach, (_, times)) in &lines {
            let steps = (0..=200).map(|step| reach * f64::from(step) / 200.0);
            let points = steps.map(|nines| (10_f64.powf(nines), value(times, nines)));
            chart.draw_series(LineSeries::new(points, colour.stroke_width(2)))?;
            for percentile in marked(*reach) {
                let at = mark(times, percentile);
                // The curve rises, so there is free space above it to the left and below it to the right.
                let (to, place) = if percentile > 50.0 { (HPos::Right, (-2, -14)) } else { (HPos::Left, (6, 14)) };
                let style = FONT.into_font().color(&TEXT).pos(Pos::new(to, VPos::Center));
                // With several runs, the values are in the legend.
                let text = if lines.len() == 1 { format!("p{percentile} {}", time(at.1)) } else { String::new() };
                let dot =
                    EmptyElement::at(at) + Circle::new((0, 0), 4, colour.filled()) + Text::new(text, place, style);
                chart.draw_series([dot])?;
            }
        }
        Ok(())
    })?;
    let legend = |(colour, reach, (name, times)): &(RGBColor, f64, &Run<Histogram<u64>>)| {
        let marks = marked(*reach).map(|percentile| format!("p{percentile} {}", time(value(times, nines(percentile)))));
        (*colour, format!("{name}: {}", marks.collect::<Vec<_>>().join(", ")))
    };
    let legend = if lines.len() > 1 { lines.iter().map(legend).collect() } else { Vec::new() };
    Some(Chart { svg, legend })
}

/// Plots deliveries per second over time, or events per second if nothing was delivered.
pub(super) fn throughput(title: &str, runs: &[Run<Vec<Slice>>]) -> Option<Chart> {
    let all = || runs.iter().flat_map(|(_, timeline)| timeline);
    let end = all().map(|slice| slice.at).reduce(f64::max)?;
    let deliveries = all().any(|slice| slice.delivered > 0);
    let (rate, what): (fn(&Slice) -> f64, _) =
        if deliveries { (Slice::deliveries_per_s, "deliveries/s") } else { (Slice::events_per_s, "events/s") };
    let greatest = all().map(rate).fold(1.0, f64::max) * 1.1;
    let scales = [(1e6, "million "), (1e3, "thousand ")];
    let (scale, unit) = scales.into_iter().find(|(scale, _)| greatest >= 2.0 * scale).unwrap_or((1.0, ""));
    let svg = draw(title, |area| {
        let mut chart = ChartBuilder::on(&area)
            .margin(8)
            .margin_right(18)
            .x_label_area_size(44)
            .y_label_area_size(66)
            .build_cartesian_2d(0.0..end, 0.0..greatest / scale)?;
        mesh(&mut chart, "seconds", &format!("{unit}{what}"), &brief, &brief)?;
        for (place, (_, timeline)) in runs.iter().enumerate() {
            let points = timeline.iter().map(|slice| (slice.at, rate(slice) / scale));
            chart.draw_series(LineSeries::new(points, colour(place, runs.len()).stroke_width(2)))?;
        }
        Ok(())
    })?;
    let legend = runs.iter().enumerate().map(|(place, (name, _))| (colour(place, runs.len()), (*name).into()));
    let legend = if runs.len() > 1 { legend.collect() } else { Vec::new() };
    Some(Chart { svg, legend })
}

/// Adds a margin to a range and widens it to at least a decade, so that it contains a label.
fn padded_range(least: f64, greatest: f64) -> (f64, f64) {
    let (low, high) = (least / 1.4, greatest * 1.6);
    let widened = (10.0 * low / high).sqrt().max(1.0);
    (low / widened, high * widened)
}

/// Returns the labelled and the minor grid lines of a logarithmic axis.
fn decades(low: f64, high: f64) -> (Vec<f64>, Vec<f64>) {
    let lines = |digits: &[f64]| -> Vec<f64> {
        let powers = (low.log10().floor() as i32..=high.log10().ceil() as i32).map(|power| 10_f64.powi(power));
        let lines = powers.flat_map(|power| digits.iter().map(move |digit| digit * power));
        lines.filter(|line| (low..=high).contains(line)).collect()
    };
    let labelled: &[f64] = if high / low > 300.0 { &[1.0] } else { &[1.0, 2.0, 5.0] };
    (lines(labelled), lines(&[1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0, 8.0, 9.0]))
}

/// Returns the labelled and the minor grid lines of a percentile axis of `end` nines. Axis values are 1 / (1 −
/// quantile): 100 at the 99th percentile.
fn percentiles(end: f64) -> (Vec<f64>, Vec<f64>) {
    let within = |line: &f64| line.log10() <= end + 1e-9;
    let powers = || (0..=5).map(|power| 10_f64.powi(power));
    let between = powers().flat_map(|power| (1..10).map(move |rest| power * 10.0 / f64::from(rest)));
    (powers().chain([2.0]).filter(within).collect(), between.filter(within).collect())
}

/// Formats the axis values 1, 2, 10, 100, 1000 as "0", "50", "90", "99", "99.9".
fn percentile_label(rarity: f64) -> String {
    let places = (rarity.log10() - 2.0).max(0.0).round() as usize;
    format!("{:.places$}", 100.0 * (1.0 - 1.0 / rarity))
}

/// Formats a linear axis label with up to two decimals.
fn brief(value: &f64) -> String {
    format!("{}", (value * 100.0).round() / 100.0)
}

/// Draws the grid, axes and labels.
fn mesh<'a, X, Y>(
    chart: &mut ChartContext<'a, SVGBackend<'a>, Cartesian2d<X, Y>>,
    across: &str,
    up: &str,
    across_label: &dyn Fn(&f64) -> String,
    up_label: &dyn Fn(&f64) -> String,
) -> DrawResult
where
    X: Ranged<ValueType = f64> + ValueFormatter<f64>,
    Y: Ranged<ValueType = f64> + ValueFormatter<f64>,
{
    chart
        .configure_mesh()
        .x_desc(across)
        .y_desc(up)
        .x_label_formatter(&across_label)
        .y_label_formatter(&up_label)
        .bold_line_style(GRID)
        .light_line_style(MINOR)
        .max_light_lines(4)
        .axis_style(FAINT)
        .label_style(FONT.into_font().color(&TEXT))
        .draw()
}

/// Renders an SVG. A failure only omits the chart, since the table has the figures.
fn draw(title: &str, picture: impl FnOnce(DrawingArea<SVGBackend<'_>, Shift>) -> DrawResult) -> Option<String> {
    let mut svg = String::new();
    let drawn = {
        let area = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
        picture(area.clone()).and_then(|()| area.present())
    };
    drawn.ok().map(|()| titled(&svg, title, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(samples: u64) -> Histogram<u64> {
        let mut times = crate::load::span::nanoseconds();
        (1..=samples).for_each(|sample| times.record(sample * 1000).unwrap());
        times
    }

    #[test]
    fn the_axis_ends_where_a_handful_of_samples_lies_beyond() {
        for (samples, expected) in [(0, None), (9, None), (50, Some(1.0)), (500, Some(2.0)), (u64::MAX, Some(5.0))] {
            assert_eq!(reach(samples), expected, "{samples}");
        }
        assert_eq!(reach(10), Some(nines(50.0)));
        let labels = |samples| -> Vec<String> {
            let (labelled, _) = percentiles(reach(samples).unwrap());
            labelled.into_iter().map(percentile_label).collect()
        };
        assert_eq!(labels(60), ["0", "90", "50"]);
        assert_eq!(labels(10_000_000), ["0", "90", "99", "99.9", "99.99", "99.999", "50"]);
    }

    #[test]
    fn only_percentiles_that_are_reached_are_marked() {
        for (samples, marks) in [(9, None), (499, Some(1)), (500, Some(2)), (5000, Some(3))] {
            let picture = curve("Latency", &[("", times(samples))]);
            assert_eq!(picture.map(|picture| picture.svg.matches("<circle").count()), marks, "{samples}");
        }
    }

    #[test]
    fn two_runs_are_two_lines_with_names() {
        let picture = curve("Latency", &[("without", times(600)), ("with", times(60))]).unwrap();
        let text: Vec<&str> = picture.legend.iter().map(|(_, text)| text.as_str()).collect();
        assert_eq!(text, ["without: p50 300 µs, p99 594 µs", "with: p50 30.0 µs"]);
        let slice = |at| Slice { at, seconds: 1.0, sent: 5000, ..Slice::default() };
        let runs = [("without", vec![slice(1.0), slice(2.0)]), ("with", vec![slice(1.0), slice(2.0)])];
        let picture = throughput("Throughput", &runs).unwrap();
        assert_eq!((picture.svg.matches("<polyline").count() >= 2, picture.legend.len()), (true, 2));
        assert!(picture.svg.contains("thousand events/s"), "{}", picture.svg);
    }

    #[test]
    fn an_axis_of_times_has_labels_however_short_it_is() {
        for (least, greatest) in [(55.0, 56.0), (0.1, 0.1), (90.0, 120_000.0), (999.0, 1001.0)] {
            let (low, high) = padded_range(least, greatest);
            let (labelled, between) = decades(low, high);
            assert!(low < least && high > greatest && (2..=8).contains(&labelled.len()), "{least}: {labelled:?}");
            assert!(between.len() > labelled.len());
        }
    }
}
