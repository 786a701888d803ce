//! Renders the report as a self-contained, responsive HTML page with light and dark modes.

use plotters::prelude::RGBColor;

use super::capacity_steps::SearchStep;
use super::chart::{Chart, plot_latency_by_second, plot_latency_by_step, plot_percentiles, plot_throughput};
use super::figure::Figure;
use super::per_second::SecondStats;
use super::{Report, VERSION};
use crate::load::unit_format::{format_bytes, format_micros};
use crate::palette;

const CPU_TILE: &str = "server_cpu_us_per_delivery";
const JOIN_CPU_TILE: &str = "server_cpu_us_per_join";
const MEMORY_TILE: &str = "memory_per_connection_bytes";
/// The headline figures and their titles.
const TILES: [(&str, &str); 4] = [
    ("deliveries_per_s", "Deliveries"),
    ("latency_p99_us", "Latency, p99"),
    (CPU_TILE, "Server CPU per delivery"),
    (MEMORY_TILE, "Memory per connection"),
];
const CROWD_TILES: [(&str, &str); 4] = [
    ("join_p99_us", "Time until live, p99"),
    ("latency_p99_us", "Latency of those already watching, p99"),
    (JOIN_CPU_TILE, "Server CPU per join"),
    (MEMORY_TILE, "Memory per connection"),
];

const STYLE: &str = include_str!("page.css");

impl Report {
    /// Returns the report as HTML.
    pub(crate) fn to_html(&self) -> String {
        let (word, why) = self.verdict_text();
        let class = word.split(' ').next().unwrap_or_default().to_lowercase();
        let class = if self.warning.is_some() { format!("{class} warning") } else { class };

        let capacity = self.figures.iter().filter(|figure| figure.name.starts_with("capacity"));
        let usual = if self.figure_value("wrong_joins").is_some() { CROWD_TILES } else { TILES };
        let tiles = capacity.map(|figure| (figure.name.as_str(), "Capacity")).chain(usual).take(usual.len());
        let tiles: String = tiles.map(|(name, title)| self.render_tile(name, title)).collect();
        // Ratios are the main result of scenarios that compare two runs.
        let ratios = self.figures.iter().filter(|figure| figure.display_value_and_unit().1 == "×");
        let ratios: String = ratios.map(render_ratio).collect();
        let notes: String =
            self.notes_and_bottleneck().map(|note| format!("<p class=\"note\">{}</p>\n", escape_html(&note))).collect();

        let unit = self.steps.as_ref().map_or("", |search| search.unit);
        let steps = self.steps.iter().flat_map(|search| &search.steps).map(SearchStep::table_cells);
        let steps = render_table("Steps of the search", [unit, "p50", "p99", "Result"], steps);
        let provision = self.provision.as_ref().map_or(String::new(), |provision| {
            render_table(&provision.title(), ["Resource", "Amount", "Basis", "Explanation"], provision.table_rows())
        });
        let baseline = self.baseline_title().map_or(String::new(), |title| {
            render_table(&escape_html(&title), ["Figure", "Baseline", "This run", "Change"], self.baseline_rows())
        });
        let seconds = render_table(
            "Each second",
            SecondStats::HEADINGS,
            self.displayed_seconds().iter().map(SecondStats::table_cells),
        );
        let target: String = self.target.iter().map(|urls| format!("Target: {}<br>", escape_html(urls))).collect();
        let rows: String = self.figures.iter().map(render_row).collect();

        format!(
            "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
             <title>{word}: aep-load {scenario}</title><style>{STYLE}{dark}</style></head><body>\n<header>\n\
             <h1>aep-load {scenario}</h1>\n\
             <p class=\"verdict {class}\"><strong>{word}</strong> <span>{why}</span></p>\n\
             <dl class=\"tiles\">\n{tiles}</dl>\n{ratios}\
             <p class=\"about\">{target}<code>aep-load {arguments}</code><br>{date}, aep-load {VERSION}, {machine}</p>\n\
             </header>\n{notes}<main>\n{charts}</main>\n\
             {provision}{baseline}{steps}<h2>All results</h2>\n<table>\n{rows}</table>\n{seconds}</body></html>\n",
            scenario = escape_html(self.scenario),
            dark = palette::dark_mode_css(),
            why = escape_html(&why),
            arguments = escape_html(&self.command_line()),
            date = escape_html(&self.date.replace('T', " ").replace('Z', " UTC")),
            machine = escape_html(&self.machine),
            charts = self.render_charts(),
        )
    }

    /// Renders a headline figure, or the reason why it is missing.
    fn render_tile(&self, name: &str, title: &str) -> String {
        // The target's own metrics give totals, but no cost per join or connection.
        let is_of_server = matches!(name, CPU_TILE | JOIN_CPU_TILE | MEMORY_TILE);
        if let Some(provision) = self.provision.as_ref().filter(|_| is_of_server && !self.has_named_server)
            && provision.has_server_usage()
        {
            let (title, amount, below) = provision.headline(name == MEMORY_TILE);
            return format_tile(title, &amount, "", &escape_html(below));
        }

        let (name, samples) = match name {
            "latency_p99_us" if self.has_only_dashboards() => ("dashboard_latency_p99_us", "dashboard_latencies"),
            _ => (name, "latencies"),
        };
        let (value, unit, below) = match self.figures.iter().find(|figure| figure.name == name) {
            Some(figure) => {
                let (value, unit) = figure.display_value_and_unit();
                let samples = self.figures.iter().find(|figure| figure.name == samples);
                let below = match samples {
                    Some(samples) if name.starts_with("dashboard") => {
                        format!("of {} deliveries to dashboards", samples.display_value_and_unit().0)
                    }
                    Some(samples) if name.starts_with("latency") => {
                        let dashboards = self.figure_value("dashboard_latency_p99_us");
                        let dashboards =
                            dashboards.map_or(String::new(), |p99| format!("; dashboards: {}", format_micros(p99)));
                        format!("of {} deliveries{dashboards}", samples.display_value_and_unit().0)
                    }
                    _ if name == MEMORY_TILE && figure.value == 0.0 => {
                        "memory did not grow: the server may have reused memory from an earlier run; restart it \
                         and measure \
                         again"
                            .into()
                    }
                    _ => figure.format_range(),
                };
                (value, unit, below)
            }
            None => ("–".into(), "", self.missing_figure_reason(name).into()),
        };
        let below = match self.figure_value("final_server_memory_bytes") {
            Some(bytes) if name == MEMORY_TILE => format!("{} in all after the load<br>{below}", format_bytes(bytes)),
            _ => below,
        };
        format_tile(title, &value, unit, &below)
    }

    fn missing_figure_reason(&self, name: &str) -> &'static str {
        if self.scenario == "merge" {
            "the logs do not hold this figure"
        } else if matches!(name, CPU_TILE | JOIN_CPU_TILE | MEMORY_TILE)
            && !self.figures.iter().any(|figure| figure.is_of_server)
        {
            if self.has_named_server { "not measured in this run" } else { "requires --pid or --metrics-url" }
        } else if self.delivered == 0 && name != MEMORY_TILE {
            "nothing was delivered"
        } else {
            "not measured by this scenario"
        }
    }

    fn render_charts(&self) -> String {
        let by_percentile = self.curves.chunk_by(|(one, _), (other, _)| one == other).map(|curves| {
            let title = format!("{} by percentile", curves.first()?.0);
            let runs: Vec<_> = curves.iter().map(|(_, run)| run.clone()).collect();
            Some((plot_percentiles(&title, &runs)?, title))
        });
        let rates = plot_throughput("Throughput over time", &self.timelines)
            .map(|picture| (picture, "Throughput over time".into()));
        let titled = |title: String, draw: &dyn Fn(&str) -> Option<Chart>| Some((draw(&title)?, title));
        let by_load = titled("Latency against load".into(), &|title| plot_latency_by_step(title, self.steps.as_ref()?));
        let by_second =
            self.times.as_ref().or(self.dashboard_times.as_ref()).map(|times| format!("{} over time", times.title));
        let by_second = by_second
            .and_then(|title| titled(title, &|title| plot_latency_by_second(title, &self.displayed_seconds())));
        std::iter::once(by_load)
            .chain(by_percentile)
            .chain([by_second, rates])
            .flatten()
            .map(|(picture, title)| render_chart(&picture, &title))
            .collect()
    }
}

/// Formats a tile. The arguments are HTML.
fn format_tile(title: &str, value: &str, unit: &str, below: &str) -> String {
    format!("<div><dt>{title}</dt><dd>{value}<small> {unit}</small></dd><dd class=\"below\">{below}</dd></div>\n")
}

fn render_chart(picture: &Chart, title: &str) -> String {
    let item = |(RGBColor(red, green, blue), text): &(RGBColor, String)| {
        let dot = format!(
            "<svg viewBox=\"0 0 10 10\"><circle cx=\"5\" cy=\"5\" r=\"5\" fill=\"#{red:02X}{green:02X}{blue:02X}\"/></svg>"
        );
        format!("<li>{dot} {}</li>", escape_html(text))
    };
    let items: String = picture.legend.iter().map(item).collect();
    let legend = if items.is_empty() { items } else { format!("<ul>{items}</ul>\n") };
    format!("<figure>\n<figcaption>{title}</figcaption>\n{}\n{legend}</figure>\n", picture.svg)
}

/// Renders a table with a title, unless it has no rows.
fn render_table<const N: usize>(title: &str, headings: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let row = |cells: [String; N]| {
        format!("<tr>{}</tr>\n", cells.map(|it| format!("<td>{}</td>", escape_html(&it))).concat())
    };
    let rows: String = rows.map(row).collect();
    if rows.is_empty() {
        return rows;
    }
    let headings = headings.map(|heading| format!("<th>{heading}</th>")).concat();
    format!("<h2>{title}</h2>\n<table class=\"series columns-{N}\">\n<tr>{headings}</tr>\n{rows}</table>\n")
}

fn render_ratio(figure: &Figure) -> String {
    let (value, unit) = figure.display_value_and_unit();
    let range = if figure.spread.is_some() { format!(" ({})", figure.format_range()) } else { String::new() };
    format!("<p>{}: <strong>{value} {unit}</strong>{range}</p>\n", escape_html(&figure.label()))
}

fn render_row(figure: &Figure) -> String {
    let (value, unit) = figure.display_value_and_unit();
    let range = figure.format_range();
    format!("<tr><td>{}</td><td>{value}</td><td>{unit}</td><td>{range}</td></tr>\n", escape_html(&figure.label()))
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
