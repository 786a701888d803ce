//! Finds the line of a byte offset without counting from the start of the text each time.

#[cfg(test)]
thread_local! {
    /// The bytes that this thread has searched for line breaks, by which tests measure work.
    pub(in crate::ops::config) static SEARCHED_BYTES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// The offsets of a text's line breaks.
pub(super) struct LineIndex(Vec<usize>);

impl LineIndex {
    pub(super) fn new(text: &str) -> Self {
        #[cfg(test)]
        SEARCHED_BYTES.set(SEARCHED_BYTES.get() + text.len());
        Self(text.match_indices('\n').map(|(offset, _)| offset).collect())
    }

    /// Returns the number of the line that contains `offset`. The first line has number 1.
    pub(super) fn line_number_at(&self, offset: usize) -> usize {
        self.0.partition_point(|line_break| *line_break < offset) + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_break_belongs_to_the_line_that_it_ends() {
        let lines = LineIndex::new("a\n\nb\r\n");
        assert_eq!([0, 1, 2, 3, 4, 5, 6, 99].map(|offset| lines.line_number_at(offset)), [1, 1, 2, 3, 3, 3, 4, 4]);
    }
}
