//! Sends independent `GET` requests concurrently, so that they share their round trips.

use std::time::Duration;
use std::{iter, thread};

use super::error::LinkError;
use super::http_client::CONNECTIONS_MAX;
use super::relay_link::RelayLink;

/// Returns the response body of each target, in order.
///
/// The requests are sent in groups as the iterator advances. Dropping it closes the additional connections.
pub(crate) fn get_each(
    link: &RelayLink,
    targets: Vec<String>,
    read_timeout: Duration,
) -> impl Iterator<Item = Result<String, LinkError>> {
    let mut targets = targets.into_iter();
    let mut additional = None;

    let groups = iter::from_fn(move || {
        let group: Vec<String> = targets.by_ref().take(CONNECTIONS_MAX).collect();
        let results = match group.len() {
            0 => return None,
            1 => vec![None],
            _ => get_concurrently(
                additional.get_or_insert_with(|| link.with_separate_connections()),
                &group,
                read_timeout,
            ),
        };
        Some(group.into_iter().zip(results))
    });

    groups.flatten().map(move |(target, result)| match result {
        Some(result @ (Ok(_) | Err(LinkError::Timeout(_)))) => result,
        // A relay or proxy that limits connections may still accept the request alone.
        Some(Err(_)) | None => link.get_with_timeout(&target, read_timeout),
    })
}

/// Sends each request on a thread. Its result is `None` if the thread could not start.
fn get_concurrently(
    link: &RelayLink,
    targets: &[String],
    read_timeout: Duration,
) -> Vec<Option<Result<String, LinkError>>> {
    thread::scope(|scope| {
        let threads: Vec<_> = targets
            .iter()
            .map(|target| {
                thread::Builder::new().spawn_scoped(scope, move || link.get_with_timeout(target, read_timeout))
            })
            .collect();

        threads.into_iter().map(|thread| thread.ok()?.join().ok()).collect()
    })
}
