//! Sends independent `GET` requests concurrently, so that they share their round trips.

use std::time::{Duration, Instant};
use std::{iter, thread};

use super::backoff::Backoff;
use super::connection::DEFAULT_TIMEOUT;
use super::error::LinkError;
use super::http_client::CONNECTIONS_MAX;
use super::relay_link::RelayLink;

/// Returns the response body of each target, in order.
///
/// The requests are sent in groups as the iterator advances. Dropping it closes the additional connections. So does a
/// failure, after which the requests are sent singly, because a relay or proxy may limit connections or bursts.
/// A single request that is throttled is repeated for up to 10 seconds, or for a shorter `read_timeout`.
pub(crate) fn get_each(
    link: &RelayLink,
    targets: Vec<String>,
    read_timeout: Duration,
) -> impl Iterator<Item = Result<String, LinkError>> {
    get_each_until(link, targets, read_timeout, None)
}

/// Reads like [`get_each`], but starts no request after `deadline`. Bodies that have arrived are still returned.
pub(crate) fn get_each_until(
    link: &RelayLink,
    targets: Vec<String>,
    read_timeout: Duration,
    deadline: Option<Instant>,
) -> impl Iterator<Item = Result<String, LinkError>> {
    let is_late = move || deadline.is_some_and(|deadline| Instant::now() >= deadline);
    let mut additional = (targets.len() > 1).then(|| link.with_separate_connections());
    let mut targets = targets.into_iter();

    // A proxy may leave surplus connections waiting until the others close, so leave time for single requests.
    let concurrent_timeout = DEFAULT_TIMEOUT.min(read_timeout / 2);

    let groups = iter::from_fn(move || {
        let group: Vec<String> = targets.by_ref().take(CONNECTIONS_MAX).collect();
        let bodies = match &additional {
            Some(additional) if !is_late() => get_concurrently(additional, &group, concurrent_timeout),
            _ => vec![None; group.len()],
        };

        if bodies.contains(&None) {
            additional = None;
        }
        (!group.is_empty()).then(|| group.into_iter().zip(bodies))
    });

    groups.flatten().map(move |(target, body)| match body {
        Some(body) => Ok(body),
        None if is_late() => Err(LinkError::Timeout("the relay is too slow to read them all".to_owned())),
        None => {
            let time_left = deadline.map_or(read_timeout, |at| at.saturating_duration_since(Instant::now()));
            retry_while_throttled(DEFAULT_TIMEOUT.min(time_left), || link.get_with_timeout(&target, read_timeout))
        }
    })
}

/// Repeats `request` for up to `retry_time` while it is refused with 429 or 503.
///
/// Concurrent reads can use up the burst that a proxy allows, even if they all succeed. The proxy then refuses the
/// requests that follow them, until its allowance has grown again.
pub(crate) fn retry_while_throttled<T>(
    retry_time: Duration,
    request: impl Fn() -> Result<T, LinkError>,
) -> Result<T, LinkError> {
    let began = Instant::now();
    let mut backoff = Backoff::default();

    loop {
        match request() {
            Err(LinkError::Refused(refusal))
                if matches!(refusal.status, 429 | 503)
                    && refusal.retry_after.unwrap_or_default() < retry_time.saturating_sub(began.elapsed()) =>
            {
                backoff.sleep(refusal.retry_after);
            }
            result => return result,
        }
    }
}

/// Sends each request on a thread. Returns its response body, or `None` if it has failed.
fn get_concurrently(link: &RelayLink, targets: &[String], read_timeout: Duration) -> Vec<Option<String>> {
    thread::scope(|scope| {
        let threads: Vec<_> = targets
            .iter()
            .map(|target| {
                thread::Builder::new().spawn_scoped(scope, move || link.get_with_timeout(target, read_timeout))
            })
            .collect();

        threads.into_iter().map(|thread| thread.ok()?.join().ok()?.ok()).collect()
    })
}
