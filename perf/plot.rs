//! The axes that `aep-load` and `aep-chart` share, and their chart of latency against load.

use plotters::coord::Shift;
use plotters::coord::ranged1d::{Ranged, ValueFormatter};
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::palette::{BACKGROUND, FAINT, GRID, MINOR, TEXT};

/// The font and its size. `plotters` draws text a fifth smaller.
pub(crate) const FONT: (&str, u32) = ("sans-serif", 16);

pub(crate) type DrawResult = Result<(), DrawingAreaErrorKind<std::io::Error>>;

/// One measurement of a latency.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Point {
    pub(crate) load: f64,
    pub(crate) micros: f64,
    /// Draws a ring instead of a dot.
    pub(crate) is_hollow: bool,
}

/// Starts a chart with space for its axis labels.
pub(crate) fn chart_builder<'a, 'b>(
    area: &'a DrawingArea<SVGBackend<'b>, Shift>,
) -> ChartBuilder<'a, 'a, SVGBackend<'b>> {
    let mut builder = ChartBuilder::on(area);
    builder.margin(8).margin_right(18).x_label_area_size(44).y_label_area_size(66);
    builder
}

/// Draws one line for each colour on logarithmic axes, and a horizontal line at `limit` microseconds.
pub(crate) fn draw_latency_by_load(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    load_name: &str,
    lines: &[(RGBColor, Vec<Point>)],
    limit: Option<f64>,
) -> DrawResult {
    let points = || lines.iter().flat_map(|(_, points)| points);
    let range = |values: Vec<f64>| {
        let extreme = |pick: fn(f64, f64) -> f64| values.iter().copied().reduce(pick).unwrap_or(1.0).max(0.1);
        padded_range(extreme(f64::min), extreme(f64::max))
    };
    let (left, right) = range(points().map(|point| point.load).collect());
    let (low, high) = range(points().map(|point| point.micros).chain(limit).collect());

    let (bold_loads, light_loads) = log_grid_lines(left, right);
    let (bold_times, light_times) = log_grid_lines(low, high);
    let mut chart = chart_builder(area).build_cartesian_2d(
        (left..right).log_scale().with_key_points(bold_loads).with_light_points(light_loads),
        (low..high).log_scale().with_key_points(bold_times).with_light_points(light_times),
    )?;
    draw_grid(&mut chart, load_name, "", &|load| format_with_suffix(*load, ["", "k", "M"]), &|micros| {
        format_time_label(*micros)
    })?;

    if let Some(limit) = limit {
        let style = FONT.into_font().color(&TEXT).pos(Pos::new(HPos::Left, VPos::Bottom));
        chart.draw_series([PathElement::new([(left, limit), (right, limit)], TEXT.stroke_width(1))])?;
        let label = Text::new(format!("limit: {}", format_time_label(limit)), (6, -4), style);
        chart.draw_series([EmptyElement::at((left, limit)) + label])?;
    }

    for (colour, points) in lines {
        let at = |point: &Point| (point.load, point.micros.max(low));
        chart.draw_series(LineSeries::new(points.iter().map(at), colour.stroke_width(2)))?;
        chart.draw_series(points.iter().map(|point| Circle::new(at(point), 4, colour.filled())))?;
        let hollow = points.iter().filter(|point| point.is_hollow);
        chart.draw_series(hollow.map(|point| Circle::new(at(point), 3, BACKGROUND.filled())))?;
    }
    Ok(())
}

/// Formats the microseconds of an axis label.
fn format_time_label(micros: f64) -> String {
    format_with_suffix(micros, [" µs", " ms", " s"])
}

/// Formats a number with the suffix for ones, thousands or millions.
fn format_with_suffix(value: f64, suffixes: [&str; 3]) -> String {
    let step = usize::from(value >= 1e3) + usize::from(value >= 1e6);
    format!("{}{}", (value / 1e3_f64.powi(step as i32) * 100.0).round() / 100.0, suffixes[step])
}

/// Adds a margin to a range and widens it to at least a decade, so that it contains a label.
pub(crate) fn padded_range(least: f64, greatest: f64) -> (f64, f64) {
    let low = least / 1.4;
    let high = greatest * 1.6;
    let widened = (10.0 * low / high).sqrt().max(1.0);
    (low / widened, high * widened)
}

/// Returns the labelled and the minor grid lines of a logarithmic axis.
pub(crate) fn log_grid_lines(low: f64, high: f64) -> (Vec<f64>, Vec<f64>) {
    let lines = |digits: &[f64]| -> Vec<f64> {
        let powers = (low.log10().floor() as i32..=high.log10().ceil() as i32).map(|power| 10_f64.powi(power));
        let lines = powers.flat_map(|power| digits.iter().map(move |digit| digit * power));
        lines.filter(|line| (low..=high).contains(line)).collect()
    };
    let labelled: &[f64] = if high / low > 300.0 { &[1.0] } else { &[1.0, 2.0, 5.0] };
    (lines(labelled), lines(&[1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0, 8.0, 9.0]))
}

/// Draws the grid, axes and labels.
pub(crate) fn draw_grid<'a, X, Y>(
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_use_the_largest_unit_that_fits() {
        assert_eq!([200.0, 1000.0, 2500.0, 5e6].map(format_time_label), ["200 µs", "1 ms", "2.5 ms", "5 s"]);
    }

    #[test]
    fn a_time_axis_has_labels_even_for_a_narrow_range() {
        for (least, greatest) in [(55.0, 56.0), (0.1, 0.1), (90.0, 120_000.0), (999.0, 1001.0)] {
            let (low, high) = padded_range(least, greatest);
            let (labelled, between) = log_grid_lines(low, high);
            assert!(low < least && high > greatest && (2..=8).contains(&labelled.len()), "{least}: {labelled:?}");
            assert!(between.len() > labelled.len());
        }
    }
}
