//! The chart colours for light and dark mode.
//!
//! Charts are drawn in the light colours, and the style sheet from [`dark_mode_css`] replaces them in dark mode. Every
//! colour used must therefore be listed in [`DARK_COLOURS`] and be unique.

use plotters::prelude::RGBColor;

/// The background.
pub(crate) const BACKGROUND: RGBColor = RGBColor(0xff, 0xff, 0xff);
/// Text and whiskers.
pub(crate) const TEXT: RGBColor = RGBColor(0x33, 0x33, 0x33);
/// Secondary text.
pub(crate) const FAINT: RGBColor = RGBColor(0x6b, 0x72, 0x7a);
/// Labelled grid lines. `MINOR` is for the others.
pub(crate) const GRID: RGBColor = RGBColor(0xd2, 0xd6, 0xda);
pub(crate) const MINOR: RGBColor = RGBColor(0xec, 0xee, 0xf0);
/// The main series.
pub(crate) const MAIN: RGBColor = RGBColor(0x1f, 0x6f, 0xb4);
/// Other servers.
pub(crate) const OTHER: RGBColor = RGBColor(0xb0, 0xb8, 0xc0);
/// The baseline run of a comparison.
pub(crate) const BASELINE: RGBColor = RGBColor(0xc7, 0x75, 0x1d);
/// Further series that must be told apart by colour.
pub(crate) const GREEN: RGBColor = RGBColor(0x2e, 0x8b, 0x57);
pub(crate) const PURPLE: RGBColor = RGBColor(0x9b, 0x4f, 0xa8);

/// Each colour and its dark mode replacement.
const DARK_COLOURS: [(RGBColor, &str); 10] = [
    (BACKGROUND, "#16191d"),
    (TEXT, "#d8dce0"),
    (FAINT, "#9aa3ac"),
    (GRID, "#444b53"),
    (MINOR, "#272c32"),
    (MAIN, "#58a6e8"),
    (OTHER, "#66707b"),
    (BASELINE, "#e9a04e"),
    (GREEN, "#56c288"),
    (PURPLE, "#cc8ad8"),
];

/// Returns the style sheet for dark mode.
pub(crate) fn dark_mode_css() -> String {
    let rules = DARK_COLOURS.iter().map(|(RGBColor(red, green, blue), dark)| {
        let light = format!("#{red:02X}{green:02X}{blue:02X}");
        format!("[fill=\"{light}\"]{{fill:{dark}}}[stroke=\"{light}\"]{{stroke:{dark}}}")
    });
    format!("@media(prefers-color-scheme:dark){{{}}}", rules.collect::<String>())
}

/// Adds an accessible title, followed by the markup `more`, to the start of an SVG.
pub(crate) fn add_svg_title(svg: &str, title: &str, more: &str) -> String {
    svg.replacen("<svg ", "<svg role=\"img\" ", 1).replacen('>', &format!("><title>{title}</title>{more}"), 1)
}
