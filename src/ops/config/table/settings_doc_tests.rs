//! Generates `docs/reference/settings.md` from the table of settings.

use super::{SettingRow, all_setting_rows};
use crate::ops::generated_doc_tests::{assert_generated_page_is_current, markdown_cell};

const INTRODUCTION: &str = "\
# Settings

This page lists every server setting with its flag and environment variable. Its key in the configuration file is the
flag without `--`, such as `max-body`; only `--config` has no key. A setting needs a restart unless it is marked
**Reloadable**. [Configuration](configuration.md) explains value formats, secrets, and how memory defaults scale.
";

#[test]
fn the_settings_reference_page_is_current() {
    assert_generated_page_is_current("docs/reference/settings.md", "src/ops/config/table/mod.rs", &render_page());
}

fn render_page() -> String {
    let rows: Vec<&SettingRow> = all_setting_rows().collect();
    let sections: String = rows.chunk_by(|row, next| row.heading == next.heading).map(render_section).collect();
    format!("{INTRODUCTION}{sections}")
}

/// Formats rows that have the same heading.
fn render_section(rows: &[&SettingRow]) -> String {
    let lines: String = rows.iter().copied().map(table_line).collect();
    format!("\n## {}\n\n| Setting | Default | Meaning |\n|---|---|---|\n{lines}", rows[0].heading)
}

fn table_line(row: &SettingRow) -> String {
    let names =
        markdown_cell(&format!("`--{}={}`<br>`{}`", row.flag, row.value_type().placeholder(), row.variable_name()));
    let reload_mark = if row.reloadable { " **Reloadable**." } else { "" };
    format!("| {names} | {} | {}.{reload_mark} |\n", default_cell(row), markdown_cell(row.help))
}

/// Formats a literal default as code, and a described one as prose.
fn default_cell(row: &SettingRow) -> String {
    let text = row.default_text();
    match text.strip_prefix("default ") {
        Some(literal) => format!("`{literal}`"),
        None => markdown_cell(text.trim_start_matches("default: ")),
    }
}
