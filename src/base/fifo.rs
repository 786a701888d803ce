//! A first-in, first-out queue of small values, for the lists that every delivery passes through.
//!
//! Unlike `VecDeque::push_back`, a push is inlined however the compiler divides the crate. A queue that has been emptied
//! also starts again at the same address, so a lightly used one stays in one cache line.

/// A queue that stores at most twice as many values as it holds.
#[derive(Debug)]
pub(crate) struct Fifo<T> {
    values: Vec<T>,
    /// The number of values at the start of `values` that have been removed.
    removed: usize,
}

impl<T> Default for Fifo<T> {
    fn default() -> Self {
        Self { values: Vec::new(), removed: 0 }
    }
}

impl<T: Copy> Fifo<T> {
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.values.len() - self.removed
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the values, oldest first.
    pub(crate) fn as_slice(&self) -> &[T] {
        &self.values[self.removed..]
    }

    #[inline]
    pub(crate) fn push_back(&mut self, value: T) {
        self.values.push(value);
    }

    #[inline]
    pub(crate) fn pop_front(&mut self) -> Option<T> {
        let value = *self.values.get(self.removed)?;
        self.removed += 1;
        if self.is_empty() {
            self.values.clear();
            self.removed = 0;
        } else if self.removed >= self.len() {
            // This moves no more values than have been removed since the last time.
            self.values.drain(..self.removed);
            self.removed = 0;
        }
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn values_leave_in_order_and_removed_ones_do_not_pile_up() {
        for (pushes, pops) in [(1, 1), (1, 2), (3, 2), (7, 7), (50, 49)] {
            let mut fifo = Fifo::default();
            let mut model = VecDeque::new();
            for round in 0..100 {
                for value in (0..pushes).map(|index| (round, index)) {
                    fifo.push_back(value);
                    model.push_back(value);
                }
                for _ in 0..pops {
                    assert_eq!(fifo.pop_front(), model.pop_front());
                    assert_eq!((fifo.len(), fifo.is_empty()), (model.len(), model.is_empty()));
                    assert!(fifo.values.len() <= 2 * model.len());
                }
                assert!(fifo.as_slice().iter().eq(&model));
            }
        }
    }
}
