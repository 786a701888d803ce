//! `aep-chart`: draws `compare.json` as an SVG of server CPU per delivery, relative to the baseline server.
//!
//! Each fan-out scenario gets a chart with its own linear axis from zero to its slowest server. A bar shows the median
//! ratio over the rounds, and its whisker the minimum and maximum. The results of `perf/compare latency` are drawn by
//! [`curves`] instead.

#![cfg_attr(test, allow(clippy::unwrap_used, reason = "in a test a panic is the report"))]

mod curves;
#[path = "../palette.rs"]
mod palette;
#[path = "../plot.rs"]
mod plot;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};
use serde_json::Value;

use palette::{BACKGROUND, FAINT, GRID, MAIN, OTHER, TEXT};
use plot::DrawResult;

/// Draw the results of `perf/compare` or `perf/compare latency` as an SVG chart.
#[derive(Debug, Parser)]
#[command(name = "aep-chart", after_help = "Example:\n  aep-chart results/compare.json chart.svg")]
struct Arguments {
    /// JSON results written by `perf/compare` or `perf/compare latency`
    #[arg(default_value = "perf/results/compare.json")]
    from: PathBuf,
    /// SVG file to write
    #[arg(default_value = "perf/results/compare.svg")]
    to: PathBuf,
}

const FIGURE: &str = "server_cpu_us_per_delivery";
const TITLE: &str = "Server CPU per delivery";
const SUBTITLE: &str = "relative to the bare loop, which only writes to sockets";
/// Servers in the order of their bars.
const SERVERS: [(&str, &str); 6] = [
    ("bare", "bare loop"),
    ("relay", "aep-relay"),
    ("bun", "Bun"),
    ("nats", "nats-server"),
    ("nchan", "nginx + nchan"),
    ("reference", "reference relay"),
];

/// The width in pixels, narrow enough to read on a phone. All sizes below are in pixels too.
const WIDTH: i32 = 520;
const MARGIN: i32 = 12;
/// The height of the title, machine description and legend.
const HEAD: i32 = 128;
/// The heights of a chart's title, one bar and the axis.
const HEADING: i32 = 26;
const ROW: i32 = 20;
const AXIS: i32 = 34;
/// The x coordinates of the axis's ends and of the right edges of the two number columns.
const LEFT: i32 = 138;
const RIGHT: i32 = 388;
const COLUMNS: [i32; 2] = [450, WIDTH - MARGIN];
/// Font sizes. `plotters` draws text a fifth smaller.
const LARGE: i32 = 22;
const BOLD: i32 = 17;
const SMALL: i32 = 15;

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// One server's ratios to the baseline, and its median CPU time.
#[derive(Debug)]
struct Bar {
    server: &'static str,
    ours: bool,
    ratio: f64,
    least: f64,
    greatest: f64,
    micros: f64,
    rounds: u64,
}

/// A scenario's bars.
#[derive(Debug)]
struct Chart {
    title: String,
    bars: Vec<Bar>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match draw(&arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            let _unread = writeln!(std::io::stderr(), "aep-chart: {reason}");
            ExitCode::FAILURE
        }
    }
}

fn draw(arguments: &Arguments) -> Result<(), String> {
    let text = std::fs::read_to_string(&arguments.from).map_err(|e| format!("{}: {e}", arguments.from.display()))?;
    let document: Value = serde_json::from_str(&text).map_err(|e| format!("{}: {e}", arguments.from.display()))?;
    let write = |svg| std::fs::write(&arguments.to, svg).map_err(|e| format!("{}: {e}", arguments.to.display()));
    if let Some(workloads) = document.get("curves") {
        return write(curves::render_svg(workloads, &describe_run(&document))?);
    }
    let charts = build_charts(&document);
    if charts.is_empty() {
        return Err(format!(
            "{}: nothing to draw; the chart needs fan-out results, such as those of `perf/compare --only \
             single,batch --peers bare,relay`",
            arguments.from.display()
        ));
    }
    write(render_svg(&charts, &describe_run(&document)).map_err(|e| e.to_string())?)
}

/// Builds the charts, sorted by binding, number of consumers and batching.
fn build_charts(document: &Value) -> Vec<Chart> {
    let Some(summary) = document.get("summary").and_then(Value::as_object) else { return Vec::new() };
    let mut found: Vec<_> = summary
        .iter()
        .filter_map(|(name, servers)| {
            let (pace, rest) = name.split_once('-')?;
            let (binding, consumers) = rest.split_once('-')?;
            let how = ["one event at a time", "batches of 50"];
            let pace = ["single", "batch"].iter().position(|known| *known == pace)?;
            let consumers: u64 = consumers.parse().ok()?;
            let shown = if binding == "ws" { "WebSocket" } else { "SSE" };
            let title = format!("{shown}, {consumers} consumers, {}", how[pace]);
            let bars: Vec<Bar> = SERVERS.iter().filter_map(|server| parse_bar(servers, server)).collect();
            (!bars.is_empty()).then_some(((binding, consumers, pace), Chart { title, bars }))
        })
        .collect();
    found.sort_by_key(|(place, _)| *place);
    found.into_iter().map(|(_, chart)| chart).collect()
}

fn parse_bar(servers: &Value, (name, server): &(&str, &'static str)) -> Option<Bar> {
    let found = servers.get(name)?.get(FIGURE)?;
    let figure = |name: &str| found.get(name).and_then(Value::as_f64);
    Some(Bar {
        server,
        ours: *name == "relay",
        ratio: figure("to_bare")?,
        least: figure("to_bare_least")?,
        greatest: figure("to_bare_greatest")?,
        micros: figure("median")?,
        rounds: found.get("rounds")?.as_u64()?,
    })
}

/// Returns a line about the machine and a line with the date and commit.
fn describe_run(document: &Value) -> [String; 2] {
    let text = |name: &str| document.get("machine").and_then(|all| all.get(name)?.as_str()).unwrap_or("?");
    let machine = text("machine");
    // Omit the vendor's suffix from the kernel version.
    let kernel = machine.rfind("Linux ").unwrap_or(machine.len());
    let end = machine[kernel..].find('-').map_or(machine.len(), |dash| kernel + dash);
    [machine[..end].into(), format!("{}, commit {}", text("date"), text("commit"))]
}

fn render_svg(charts: &[Chart], about: &[String; 2]) -> Result<String, DrawingAreaErrorKind<std::io::Error>> {
    let height: i32 = HEAD + charts.iter().map(Chart::height).sum::<i32>();
    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, (WIDTH as u32, height.unsigned_abs())).into_drawing_area();
        area.fill(&BACKGROUND)?;
        draw_header(
            &area,
            about,
            charts.iter().flat_map(|chart| &chart.bars).map(|bar| bar.rounds).max().unwrap_or(0),
        )?;
        let mut y = HEAD;
        for chart in charts {
            chart.draw(&area, y)?;
            y += chart.height();
        }
        area.present()?;
    }
    Ok(palette::add_svg_title(&svg, TITLE, &format!("<style>{}</style>", palette::dark_mode_css())))
}

/// Draws the title and the machine description.
fn draw_title(area: &Area<'_>, title: &str, subtitle: &str, [machine, when]: &[String; 2]) -> DrawResult {
    let style = ("sans-serif", LARGE).into_font().style(FontStyle::Bold).color(&TEXT);
    area.draw(&Text::new(title, (MARGIN, 12), style))?;
    draw_text(area, subtitle, (MARGIN, 44), HPos::Left, &TEXT)?;
    draw_text(area, machine, (MARGIN, 66), HPos::Left, &FAINT)?;
    draw_text(area, when, (MARGIN, 83), HPos::Left, &FAINT)
}

/// Draws the title, machine description and legend.
fn draw_header(area: &Area<'_>, about: &[String; 2], rounds: u64) -> DrawResult {
    draw_title(area, TITLE, SUBTITLE, about)?;
    let y = 106;
    area.draw(&Rectangle::new([(MARGIN, y - 7), (MARGIN + 34, y + 7)], OTHER.filled()))?;
    draw_whisker(area, (MARGIN + 24, MARGIN + 46), y)?;
    let legend = match rounds {
        1 => "a single round; shorter is better".into(),
        _ => format!("median of {rounds} rounds, with min and max; shorter is better"),
    };
    draw_text(area, &legend, (MARGIN + 54, y), HPos::Left, &TEXT)
}

impl Chart {
    fn height(&self) -> i32 {
        HEADING + self.bars.len() as i32 * ROW + AXIS
    }

    fn draw(&self, area: &Area<'_>, top: i32) -> DrawResult {
        let title = ("sans-serif", BOLD).into_font().style(FontStyle::Bold).color(&TEXT);
        area.draw(&Text::new(self.title.clone(), (MARGIN, top + 4), title))?;

        let greatest = self.bars.iter().map(|bar| bar.greatest.max(bar.ratio)).fold(1.0, f64::max);
        let place = |ratio: f64| LEFT + (ratio / greatest * f64::from(RIGHT - LEFT)).round() as i32;
        let first = top + HEADING;
        let last = top + HEADING + self.bars.len() as i32 * ROW;

        let step = tick_spacing(greatest);
        for tick in (0..).map(|count| f64::from(count) * step).take_while(|tick| *tick <= greatest) {
            let x = place(tick);
            area.draw(&PathElement::new([(x, first), (x, last + 3)], GRID.stroke_width(1)))?;
            draw_text(area, &format!("{tick} ×"), (x, last + 11), HPos::Center, &FAINT)?;
        }

        for (bar, y) in self.bars.iter().zip((first + ROW / 2..).step_by(ROW as usize)) {
            let fill = if bar.ours { MAIN } else { OTHER };
            draw_text(area, bar.server, (LEFT - 8, y), HPos::Right, &TEXT)?;
            area.draw(&Rectangle::new([(LEFT, y - 7), (place(bar.ratio), y + 7)], fill.filled()))?;
            if bar.greatest > bar.least {
                draw_whisker(area, (place(bar.least), place(bar.greatest)), y)?;
            }
            draw_text(area, &format!("{} ×", format_number(bar.ratio)), (COLUMNS[0], y), HPos::Right, &TEXT)?;
            draw_text(area, &format!("{} µs", format_number(bar.micros)), (COLUMNS[1], y), HPos::Right, &FAINT)?;
        }
        Ok(())
    }
}

fn draw_text(area: &Area<'_>, text: &str, at: (i32, i32), to: HPos, color: &RGBColor) -> DrawResult {
    let style = ("sans-serif", SMALL).into_font().color(color).pos(Pos::new(to, VPos::Center));
    area.draw(&Text::new(text, at, style))
}

fn draw_whisker(area: &Area<'_>, (from, to): (i32, i32), y: i32) -> DrawResult {
    let line = |ends: [(i32, i32); 2]| area.draw(&PathElement::new(ends, TEXT.stroke_width(1)));
    line([(from, y), (to, y)])?;
    line([(from, y - 3), (from, y + 3)])?;
    line([(to, y - 3), (to, y + 3)])
}

/// Returns the tick spacing: 1, 2 or 5 times a power of ten, for up to five intervals.
fn tick_spacing(greatest: f64) -> f64 {
    let power = 10_f64.powf((greatest / 2.0).log10().floor()).max(1.0);
    [5.0, 2.0].iter().map(|of| of * power).find(|step| greatest / step >= 2.0).unwrap_or(power)
}

/// Formats a number with about three digits and no exponent.
fn format_number(value: f64) -> String {
    let places = if value < 10.0 { 2 } else { usize::from(value < 100.0) };
    format!("{value:.places$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server_result(median: f64, ratios: [f64; 3]) -> Value {
        let [least, ratio, greatest] = ratios;
        serde_json::json!({FIGURE: {"median": median, "rounds": 3, "to_bare": ratio, "to_bare_least": least,
                                    "to_bare_greatest": greatest}})
    }

    #[test]
    fn only_measured_fanout_scenarios_are_charted() {
        let document = serde_json::json!({
            "machine": {"machine": "Some CPU, 2 processors, Linux 6.1.2-of-somebody", "date": "2026-01-01", "commit": "abc"},
            "summary": {
                "batch-sse-70": {"relay": server_result(0.2, [0.9, 1.0, 1.1])},
                "single-sse-5000": {"relay": server_result(5.8, [1.0, 1.05, 1.2]), "bare": server_result(5.5, [1.0; 3]),
                                    "nchan": {FIGURE: null}},
                "single-sse-70": {"reference": server_result(12.0, [2.0, 2.5, 3.0])},
                "ingest": {"relay": {}},
            },
        });

        let charts = build_charts(&document);
        let drawn: Vec<(&str, usize)> = charts.iter().map(|chart| (chart.title.as_str(), chart.bars.len())).collect();
        let expected = [
            ("SSE, 70 consumers, one event at a time", 1),
            ("SSE, 70 consumers, batches of 50", 1),
            ("SSE, 5000 consumers, one event at a time", 2),
        ];
        assert_eq!(drawn, expected);

        let svg = render_svg(&charts, &describe_run(&document)).unwrap();
        for text in [TITLE, "Some CPU, 2 processors, Linux 6.1.2\n", "median of 3 rounds", "1.05 ×", "5.80 µs"] {
            assert!(svg.contains(text), "{text}: {svg}");
        }
        assert!(svg.contains("prefers-color-scheme:dark"));
    }

    #[test]
    fn an_axis_has_a_few_round_labels() {
        for (greatest, expected) in [(1.0, 1.0), (2.9, 1.0), (4.6, 2.0), (14.0, 5.0), (30.0, 10.0), (78.0, 20.0)] {
            assert_eq!(tick_spacing(greatest), expected, "{greatest}");
        }
        assert_eq!([0.98, 14.26, 78.0, 140.4].map(format_number), ["0.98", "14.3", "78.0", "140"]);
    }
}
