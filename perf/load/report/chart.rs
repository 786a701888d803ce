//! The report's SVG charts: times by percentile, over time and against load, and throughput over time.
//!
//! The percentile axis is logarithmic, with one "nine" per step: 90, 99, 99.9 %.

use hdrhistogram::Histogram;
use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::capacity_steps::{SearchStep, SearchSteps};
use super::per_second::SecondStats;
use crate::load::phase_stats::IntervalStats;
use crate::load::unit_format::format_micros;
use crate::palette::{BASELINE, FAINT, MAIN, TEXT, add_svg_title};
use crate::plot::{
    DrawResult, FONT, Point, chart_builder, draw_grid, draw_latency_by_load, log_grid_lines, padded_range,
};

/// Samples required above a percentile to plot it. With fewer, the curve would show individual events.
const TAIL_SAMPLES_MIN: f64 = 5.0;
/// The end of the percentile axis: 99.999 %.
const NINES_MAX: f64 = 5.0;
/// Percentiles that are marked on every curve.
const MARKED: [f64; 3] = [50.0, 99.0, 99.9];
/// The chart's size in pixels. It is small, so that the text is not scaled down on a phone.
const SIZE: (u32, u32) = (480, 300);
/// A run's name (empty if there is only one run) and its data.
pub(super) type NamedRun<T> = (&'static str, T);

#[derive(Debug)]
pub(super) struct Chart {
    pub(super) svg: String,
    /// Each run's colour and caption.
    pub(super) legend: Vec<(RGBColor, String)>,
}

/// Returns a run's colour. The last run is the subject, and the others are baselines.
fn series_colour(place: usize, runs: usize) -> RGBColor {
    if place + 1 == runs { MAIN } else { BASELINE }
}

/// Returns a percentile's number of nines: 2 for 99 %.
fn percentile_to_nines(percentile: f64) -> f64 {
    -(1.0 - percentile / 100.0).log10()
}

/// Returns how many nines `samples` support, or `None` if they do not support the median.
fn max_percentile_nines_for_samples(samples: u64) -> Option<f64> {
    let reach = (samples as f64 / TAIL_SAMPLES_MIN).log10().min(NINES_MAX);
    (reach >= percentile_to_nines(50.0)).then_some(reach)
}

/// Plots histograms of nanoseconds by percentile.
pub(super) fn plot_percentiles(title: &str, runs: &[NamedRun<Histogram<u64>>]) -> Option<Chart> {
    let value =
        |times: &Histogram<u64>, nines: f64| (times.value_at_quantile(1.0 - 10_f64.powf(-nines)) as f64 / 1e3).max(0.1);
    let lines: Vec<(RGBColor, f64, &NamedRun<Histogram<u64>>)> = (runs.iter().enumerate())
        .filter_map(|(place, run)| {
            Some((series_colour(place, runs.len()), max_percentile_nines_for_samples(run.1.len())?, run))
        })
        .collect();

    let end = lines.iter().map(|(_, reach, _)| *reach).reduce(f64::max)?;
    let least = lines.iter().map(|(_, _, (_, times))| value(times, 0.0)).fold(f64::MAX, f64::min);
    let greatest = lines.iter().map(|(_, reach, (_, times))| value(times, *reach)).fold(0.0, f64::max);
    let (low, high) = padded_range(least, greatest);
    let marked =
        |reach: f64| MARKED.into_iter().filter(move |percentile| percentile_to_nines(*percentile) <= reach + 1e-9);

    let svg = render_svg(title, |area| {
        let (bold, light) = percentile_grid_lines(end);
        let (bold_times, light_times) = log_grid_lines(low, high);
        let mut chart = chart_builder(&area).build_cartesian_2d(
            (1.0..10_f64.powf(end)).log_scale().with_key_points(bold).with_light_points(light),
            (low..high).log_scale().with_key_points(bold_times).with_light_points(light_times),
        )?;
        draw_grid(&mut chart, "percentile", "", &|rarity| percentile_label(*rarity), &|micros| format_micros(*micros))?;

        let mark = |times: &Histogram<u64>, percentile| {
            (10_f64.powf(percentile_to_nines(percentile)), value(times, percentile_to_nines(percentile)))
        };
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
                let text =
                    if lines.len() == 1 { format!("p{percentile} {}", format_micros(at.1)) } else { String::new() };
                let dot =
                    EmptyElement::at(at) + Circle::new((0, 0), 4, colour.filled()) + Text::new(text, place, style);
                chart.draw_series([dot])?;
            }
        }
        Ok(())
    })?;

    let legend = |(colour, reach, (name, times)): &(RGBColor, f64, &NamedRun<Histogram<u64>>)| {
        let marks = marked(*reach).map(|percentile| {
            format!("p{percentile} {}", format_micros(value(times, percentile_to_nines(percentile))))
        });
        (*colour, format!("{name}: {}", marks.collect::<Vec<_>>().join(", ")))
    };
    let legend = if lines.len() > 1 { lines.iter().map(legend).collect() } else { Vec::new() };
    Some(Chart { svg, legend })
}

/// Plots deliveries per second over time, or events per second if nothing was delivered.
pub(super) fn plot_throughput(title: &str, runs: &[NamedRun<Vec<IntervalStats>>]) -> Option<Chart> {
    let all = || runs.iter().flat_map(|(_, timeline)| timeline);
    let end = all().map(|slice| slice.at).reduce(f64::max)?;
    let deliveries = all().any(|slice| slice.delivered > 0);
    let (rate, what): (fn(&IntervalStats) -> f64, _) = if deliveries {
        (IntervalStats::deliveries_per_s, "deliveries/s")
    } else {
        (IntervalStats::events_per_s, "events/s")
    };

    let greatest = all().map(rate).fold(1.0, f64::max) * 1.1;
    let scales = [(1e6, "million "), (1e3, "thousand ")];
    let (scale, unit) = scales.into_iter().find(|(scale, _)| greatest >= 2.0 * scale).unwrap_or((1.0, ""));

    let svg = render_svg(title, |area| {
        let mut chart = chart_builder(&area).build_cartesian_2d(0.0..end, 0.0..greatest / scale)?;
        draw_grid(&mut chart, "seconds", &format!("{unit}{what}"), &format_axis_label, &format_axis_label)?;
        for (place, (_, timeline)) in runs.iter().enumerate() {
            let points = timeline.iter().map(|slice| (slice.at, rate(slice) / scale));
            chart.draw_series(LineSeries::new(points, series_colour(place, runs.len()).stroke_width(2)))?;
        }
        Ok(())
    })?;

    let legend = runs.iter().enumerate().map(|(place, (name, _))| (series_colour(place, runs.len()), (*name).into()));
    let legend = if runs.len() > 1 { legend.collect() } else { Vec::new() };
    Some(Chart { svg, legend })
}

/// Plots the p50 and the p99 of each second, if at least two seconds have them.
pub(super) fn plot_latency_by_second(title: &str, seconds: &[SecondStats]) -> Option<Chart> {
    let points = |of: fn(&SecondStats) -> Option<f64>| -> Vec<(f64, f64)> {
        seconds.iter().filter_map(|second| Some((second.second as f64 + 0.5, of(second)?.max(0.1)))).collect()
    };
    let p50 = points(|second| second.p50_us);
    let p99 = points(|second| second.p99_us);
    let end = p99.get(1..)?.last()?.0 + 0.5;
    let least = p50.iter().map(|(_, micros)| *micros).fold(f64::MAX, f64::min);
    let (low, high) = padded_range(least, p99.iter().map(|(_, micros)| *micros).fold(0.0, f64::max));
    let svg = render_svg(title, |area| {
        let (bold, light) = log_grid_lines(low, high);
        let mut chart = chart_builder(&area)
            .build_cartesian_2d(0.0..end, (low..high).log_scale().with_key_points(bold).with_light_points(light))?;
        draw_grid(&mut chart, "seconds", "", &format_axis_label, &|micros| format_micros(*micros))?;
        chart.draw_series(LineSeries::new(p50, BASELINE.stroke_width(2)))?;
        chart.draw_series(LineSeries::new(p99, MAIN.stroke_width(2))).map(drop)
    })?;
    Some(Chart { svg, legend: vec![(MAIN, "p99".into()), (BASELINE, "p50".into())] })
}

/// Plots the p50 and the p99 of each step of a search as points. A search goes back and forth, so no line joins them.
pub(super) fn plot_latency_by_step(title: &str, search: &SearchSteps) -> Option<Chart> {
    let points = |colour: RGBColor, of: fn(&SearchStep) -> Option<f64>| {
        search.steps.iter().filter_map(move |step| {
            Some((colour, vec![Point { load: step.load.into(), micros: of(step)?, is_hollow: step.miss.is_some() }]))
        })
    };
    let series: Vec<_> =
        points(BASELINE, SearchStep::worst_p50_us).chain(points(MAIN, SearchStep::worst_p99_us)).collect();
    if series.is_empty() {
        return None;
    }
    let limit = Some(search.p99.as_secs_f64() * 1e6);
    let svg = render_svg(title, |area| draw_latency_by_load(&area, search.unit, &series, limit))?;
    Some(Chart { svg, legend: vec![(MAIN, "p99; a ring marks a step that failed".into()), (BASELINE, "p50".into())] })
}

/// Returns the labelled and the minor grid lines of a percentile axis of `end` nines. Axis values are 1 / (1 −
/// quantile): 100 at the 99th percentile.
fn percentile_grid_lines(end: f64) -> (Vec<f64>, Vec<f64>) {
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
fn format_axis_label(value: &f64) -> String {
    format!("{}", (value * 100.0).round() / 100.0)
}

/// Renders an SVG. A failure only omits the chart, since the table has the figures.
fn render_svg(title: &str, picture: impl FnOnce(DrawingArea<SVGBackend<'_>, Shift>) -> DrawResult) -> Option<String> {
    let mut svg = String::new();
    let drawn = {
        let area = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
        picture(area.clone()).and_then(|()| area.present())
    };
    drawn.ok().map(|()| add_svg_title(&svg, title, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_histogram(samples: u64) -> Histogram<u64> {
        let mut times = crate::load::phase_stats::nanosecond_histogram();
        (1..=samples).for_each(|sample| times.record(sample * 1000).unwrap());
        times
    }

    #[test]
    fn the_percentile_axis_ends_where_samples_become_too_few() {
        for (samples, expected) in [(0, None), (9, None), (50, Some(1.0)), (500, Some(2.0)), (u64::MAX, Some(5.0))] {
            assert_eq!(max_percentile_nines_for_samples(samples), expected, "{samples}");
        }
        assert_eq!(max_percentile_nines_for_samples(10), Some(percentile_to_nines(50.0)));
        let labels = |samples| -> Vec<String> {
            let (labelled, _) = percentile_grid_lines(max_percentile_nines_for_samples(samples).unwrap());
            labelled.into_iter().map(percentile_label).collect()
        };
        assert_eq!(labels(60), ["0", "90", "50"]);
        assert_eq!(labels(10_000_000), ["0", "90", "99", "99.9", "99.99", "99.999", "50"]);
    }

    #[test]
    fn only_percentiles_that_are_reached_are_marked() {
        for (samples, marks) in [(9, None), (499, Some(1)), (500, Some(2)), (5000, Some(3))] {
            let picture = plot_percentiles("Latency", &[("", sample_histogram(samples))]);
            assert_eq!(picture.map(|picture| picture.svg.matches("<circle").count()), marks, "{samples}");
        }
    }

    #[test]
    fn two_runs_are_plotted_as_two_named_lines() {
        let picture =
            plot_percentiles("Latency", &[("without", sample_histogram(600)), ("with", sample_histogram(60))]).unwrap();
        let text: Vec<&str> = picture.legend.iter().map(|(_, text)| text.as_str()).collect();
        assert_eq!(text, ["without: p50 300 µs, p99 594 µs", "with: p50 30.0 µs"]);
        let slice = |at| IntervalStats { at, seconds: 1.0, sent: 5000, ..IntervalStats::default() };
        let runs = [("without", vec![slice(1.0), slice(2.0)]), ("with", vec![slice(1.0), slice(2.0)])];
        let picture = plot_throughput("Throughput", &runs).unwrap();
        assert_eq!((picture.svg.matches("<polyline").count() >= 2, picture.legend.len()), (true, 2));
        assert!(picture.svg.contains("thousand events/s"), "{}", picture.svg);
    }
}
