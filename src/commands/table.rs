//! Formats text tables page by page.

use std::fmt::Write;

use crate::client::terminal_escaping::escape_unprintable;

/// A table whose columns grow to fit the widest cell so far.
pub(super) struct TextTable<const N: usize> {
    head: Option<[&'static str; N]>,
    widths: [usize; N],
}

impl<const N: usize> TextTable<N> {
    pub(super) const fn new(head: [&'static str; N]) -> Self {
        Self { head: Some(head), widths: [0; N] }
    }

    /// Formats `rows`. The first page starts with the headings.
    pub(super) fn format_page(&mut self, rows: impl Iterator<Item = [String; N]>) -> String {
        let head = self.head.take().map(|head| head.map(str::to_owned));
        // Cells contain untrusted text.
        let shown = |row: [String; N]| row.map(|cell| escape_unprintable(&cell).into_owned());
        let rows: Vec<_> = head.into_iter().chain(rows.map(shown)).collect();
        for row in &rows {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = cell.chars().count().max(*width);
            }
        }
        rows.iter().map(|row| self.format_row(row)).collect()
    }

    fn format_row(&self, row: &[String]) -> String {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(self.widths) {
            let _infallible = write!(line, "{cell:width$}  ");
        }
        format!("{}\n", line.trim_end())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_control_characters_are_escaped() {
        let mut table = TextTable::new(["ID", "NAME", "ERROR"]);
        let mut page = |rows: &[[&str; 3]]| table.format_page(rows.iter().map(|row| row.map(str::to_owned)));
        assert_eq!(
            page(&[["1", "büro", "no\n\u{1b}[2Jroom\u{9b}"]]),
            "ID  NAME  ERROR\n1   büro  no\\n\\u001b[2Jroom\\u009b\n"
        );
        assert_eq!(page(&[]), "");
        assert_eq!(page(&[["2", "a longer one", ""], ["3", "", "x"]]), "2   a longer one\n3                 x\n");
    }
}
