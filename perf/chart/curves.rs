//! Draws the results of `perf/compare latency`: p99 latency against load, with a panel per workload and a line per server.

use plotters::prelude::*;
use serde::Deserialize;
use serde_json::Value;

use crate::palette::{self, BACKGROUND, BASELINE, GREEN, MAIN, PURPLE, TEXT};
use crate::plot::{DrawResult, Point, draw_latency_by_load};
use crate::{Area, BOLD, HEADING, MARGIN, WIDTH, draw_text, draw_title};

const TITLE: &str = "p99 latency against load";
const SUBTITLE: &str = "lower is better; a ring marks a load that the generator limited";
/// Each server's key in the results, its name and its colour. The last one is drawn on top.
const SERVERS: [(&str, &str, RGBColor); 4] = [
    ("reference", "reference relay", BASELINE),
    ("nats", "nats-server", GREEN),
    ("bun", "Bun", PURPLE),
    ("relay", "aep-relay", MAIN),
];
/// The heights of the title with the legend, and of one panel, in pixels.
const HEAD: i32 = 128;
const PANEL: i32 = 320;
const LEGEND_Y: i32 = 108;
const LEGEND_STEP: i32 = 110;

#[derive(Debug, Deserialize)]
struct Workload {
    title: String,
    points: Vec<Measurement>,
}

#[derive(Debug, Deserialize)]
struct Measurement {
    server: String,
    rate: f64,
    p99_us: f64,
    generator_limited: bool,
}

pub(crate) fn render_svg(workloads: &Value, about: &[String; 2]) -> Result<String, String> {
    let workloads = Vec::<Workload>::deserialize(workloads).map_err(|error| format!("invalid curves: {error}"))?;
    let mut svg = String::new();
    let size = (WIDTH.unsigned_abs(), (HEAD + PANEL * workloads.len() as i32).unsigned_abs());
    draw(&SVGBackend::with_string(&mut svg, size).into_drawing_area(), &workloads, about)
        .map_err(|error| error.to_string())?;
    Ok(palette::add_svg_title(&svg, TITLE, &format!("<style>{}</style>", palette::dark_mode_css())))
}

fn draw(area: &Area<'_>, workloads: &[Workload], about: &[String; 2]) -> DrawResult {
    area.fill(&BACKGROUND)?;
    draw_title(area, TITLE, SUBTITLE, about)?;
    for ((_, name, colour), x) in SERVERS.iter().rev().zip((MARGIN..).step_by(LEGEND_STEP as usize)) {
        area.draw(&Circle::new((x + 5, LEGEND_Y), 5, colour.filled()))?;
        draw_text(area, name, (x + 16, LEGEND_Y), plotters::style::text_anchor::HPos::Left, &TEXT)?;
    }
    for (workload, top) in workloads.iter().zip((HEAD..).step_by(PANEL as usize)) {
        let bold = ("sans-serif", BOLD).into_font().style(FontStyle::Bold).color(&TEXT);
        area.draw(&Text::new(workload.title.as_str(), (MARGIN, top + 4), bold))?;
        let lines = SERVERS.map(|(server, _, colour)| (colour, workload.server_points(server)));
        let panel = area.clone().shrink((0, top + HEADING), (WIDTH, PANEL - HEADING - MARGIN));
        draw_latency_by_load(&panel, "events per second", &lines, None)?;
    }
    area.present()
}

impl Workload {
    fn server_points(&self, server: &str) -> Vec<Point> {
        let own = self.points.iter().filter(|point| point.server == server);
        own.map(|point| Point { load: point.rate, micros: point.p99_us, is_hollow: point.generator_limited }).collect()
    }
}
