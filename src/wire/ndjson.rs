//! Counts the non-blank lines of an NDJSON body without parsing them, so that a batch with too many lines is refused
//! before any line is validated.
//!
//! Counting is incremental, because a body of the maximum size may consist only of newlines.
//!
//! Invariants: the count does not depend on the budgets. A call examines only the bytes that its budget covers.

use memchr::memchr;

/// The fixed budget cost of each line, in parsed bytes.
pub(crate) const LINE_COST: usize = 8;
/// The number of bytes whose search for a newline costs as much as parsing one byte.
const BYTES_PER_COST: usize = 8;

/// The progress of counting non-blank lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct LineCount {
    at: usize,
    lines: usize,
    /// Whether the current line is already known to be non-blank.
    has_text: bool,
}

impl LineCount {
    /// Continues counting while `budget` lasts. Returns the count at the end of the body, or when it reaches `enough`.
    pub(crate) fn count_within_budget(&mut self, body: &[u8], enough: usize, budget: &mut usize) -> Option<usize> {
        while self.lines < enough && self.at < body.len() {
            if *budget == 0 {
                return None;
            }

            let end = self.at.saturating_add(budget.saturating_mul(BYTES_PER_COST)).min(body.len());
            let rest = body.get(self.at..end).unwrap_or_default();
            let line_end = memchr(b'\n', rest);
            let line = rest.get(..line_end.unwrap_or(rest.len())).unwrap_or_default();
            if !self.has_text && !is_blank(line) {
                self.has_text = true;
                self.lines += 1;
            }

            let taken = match line_end {
                Some(end) => {
                    self.has_text = false;
                    end + 1
                }
                None => rest.len(),
            };
            self.at += taken;
            *budget = budget.saturating_sub(LINE_COST + taken / BYTES_PER_COST);
        }
        Some(self.lines)
    }
}

#[must_use]
pub(crate) fn is_blank(line: &[u8]) -> bool {
    line.iter().all(|b| matches!(b, b' ' | b'\t' | b'\r' | b'\n'))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the line count and the number of calls that it took.
    fn count_lines(body: &[u8], enough: usize, budget: usize) -> (usize, usize) {
        let mut count = LineCount::default();
        for slices in 1.. {
            let before = count.at;
            let mut left = budget;
            let counted = count.count_within_budget(body, enough, &mut left);
            assert!(count.at - before <= budget * BYTES_PER_COST, "a slice scanned more than its budget");
            if let Some(lines) = counted {
                return (lines, slices);
            }
        }
        unreachable!("the loop ends only by returning")
    }

    #[test]
    fn blank_lines_are_not_counted_with_any_budget() {
        for (body, lines) in [
            (&b""[..], 0),
            (b" \t\r", 0),
            (b"\n\n \r\n\n", 0),
            (b"x", 1),
            (b"x\n", 1),
            (b"\n  x  x\n\r\n", 1),
            (b"a\nb\nc", 3),
            (b"a\r\n\r\n                                 b                               \n\nc\n", 3),
        ] {
            for budget in 1..40 {
                assert_eq!(count_lines(body, 10, budget).0, lines, "{} with a budget of {budget}", body.escape_ascii());
            }
        }
        assert_eq!(count_lines(b"a\nb\nc\nd", 2, 1000).0, 2, "counting should stop at the requested number");
    }

    #[test]
    fn many_blank_lines_are_scanned_over_many_calls() {
        let budget = 256 << 10;
        let mut body = vec![b'\n'; 16 << 20];
        *body.last_mut().unwrap() = b'x';
        let (lines, slices) = count_lines(&body, 10_001, budget);
        assert_eq!(lines, 1);
        assert!(slices > 500, "{slices} slices of at most {} lines", budget / LINE_COST);
        let (lines, slices) = count_lines(&vec![b' '; 16 << 20], 10_001, budget);
        assert_eq!((lines, slices), (0, 8));
    }
}
