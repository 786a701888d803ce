//! Makes the kinds of request that hooks make and `check`'s steps do not, to find a proxy that blocks them.
//!
//! These are `GET /events`, `GET /healthz`, and a `POST` of NDJSON whose invalid last line keeps it from being
//! published. They are made only if no step has failed.

use std::time::Duration;

use crate::client::error::LinkError;
use crate::client::print_notice;
use crate::client::relay_link::RelayLink;

/// Short, because a monitoring system limits the time of the whole check.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The batch is about as large as a hook's first one.
const PADDING_BYTES: usize = 15 << 10;

type SendRequest<'a> = &'a dyn Fn() -> Result<String, LinkError>;

/// Prints a warning for each request that the relay does not answer itself. `event` is a valid event, as JSON.
pub(super) fn warn_about_blocked_requests(link: &RelayLink, event: &[u8]) {
    // A relay discards the whole batch because of its last line, as it does when a hook tests its token.
    let batch = [event, &[b' '; PADDING_BYTES], b"\n{"].concat();

    let requests: [(&str, SendRequest<'_>); 3] = [
        ("publish batches of NDJSON", &|| link.publish_with_timeout(&batch, "application/x-ndjson", READ_TIMEOUT)),
        ("read GET /events before they publish a task", &|| link.get_with_timeout("/events", READ_TIMEOUT)),
        ("poll GET /healthz after an outage", &|| link.get_with_timeout("/healthz", READ_TIMEOUT)),
    ];

    for (purpose, request) in requests {
        let Err(error) = request() else { continue };

        // The relay's own refusal shows that the request has arrived. The hooks may have a different token.
        if matches!(&error, LinkError::Refused(refusal) if refusal.is_from_relay()) {
            continue;
        }

        print_notice(&format!("warning: hooks {purpose}, and such a request failed: {error}"));
        if matches!(error, LinkError::Timeout(_)) {
            return;
        }
    }
}
