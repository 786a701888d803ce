//! Sends independent `GET` requests concurrently, so that they share their round trips.

use std::time::{Duration, Instant};
use std::{iter, thread};

use super::connection::DEFAULT_TIMEOUT;
use super::error::LinkError;
use super::http_client::CONNECTIONS_MAX;
use super::relay_link::RelayLink;

/// Returns the response body of each target, in order.
///
/// The requests are sent in groups as the iterator advances. Dropping it closes the additional connections. So does a
/// failure, after which the requests are sent singly, because a relay or proxy may limit connections or bursts.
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
        None => link.get_with_timeout(&target, read_timeout),
    })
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
