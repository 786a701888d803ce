//! Runs several jobs on one connection, so that they share their round trips.
//!
//! A job is a future that awaits only its own statements. Each round polls the jobs in order, and then sends all
//! statements that they have queued. The database runs statements in the order in which they were queued.

use std::cell::RefCell;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

use super::sql::{BoundStatement, SqlEngine, SqlResult, SqlRow, SqlValue};

#[derive(Default)]
pub(super) struct Pipeline {
    queued: RefCell<Vec<BoundStatement>>,
    /// The rows of each statement that has run, until its job takes them.
    replies: RefCell<Vec<Vec<SqlRow>>>,
}

impl Pipeline {
    /// Queues a statement whose rows are not needed.
    pub(super) fn execute(&self, statement: &'static str, values: Vec<SqlValue>) {
        self.queued.borrow_mut().push((statement, values));
    }

    /// Queues a statement at once. Awaiting its rows takes a round trip, unless it has been sent meanwhile.
    pub(super) fn rows(&self, statement: &'static str, values: Vec<SqlValue>) -> impl Future<Output = Vec<SqlRow>> {
        let index = self.replies.borrow().len() + self.queued.borrow().len();
        self.execute(statement, values);

        poll_fn(move |_| {
            self.replies.borrow_mut().get_mut(index).map(std::mem::take).map_or(Poll::Pending, Poll::Ready)
        })
    }

    /// Queues a statement as [`Self::rows`] does, for its first row only.
    pub(super) fn row(&self, statement: &'static str, values: Vec<SqlValue>) -> impl Future<Output = Option<SqlRow>> {
        let rows = self.rows(statement, values);
        async { rows.await.into_iter().next() }
    }

    /// Runs `jobs` and all their statements, and returns their results in order. Fails if any statement does.
    pub(super) fn run<T>(
        &self,
        engine: &mut dyn SqlEngine,
        jobs: impl Iterator<Item = impl Future<Output = T>>,
    ) -> SqlResult<Vec<T>> {
        let mut context = Context::from_waker(Waker::noop());
        let mut jobs: Vec<_> = jobs.map(|job| (Box::pin(job), None)).collect();

        loop {
            for (job, result) in jobs.iter_mut().filter(|(_, result)| result.is_none()) {
                if let Poll::Ready(value) = job.as_mut().poll(&mut context) {
                    *result = Some(value);
                }
            }

            let statements = self.queued.take();
            if statements.is_empty() {
                return Ok(jobs.into_iter().map(|(_, result)| result.expect("a job awaits only statements")).collect());
            }
            self.replies.borrow_mut().extend(engine.run_all(&statements)?);
        }
    }
}
