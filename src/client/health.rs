//! Reads a relay's `/healthz` to learn whether it accepts a link's token, without causing a refusal in its log.

use serde::Deserialize;

use super::error::LinkError;
use super::relay_link::RelayLink;

#[derive(Deserialize)]
struct HealthResponse {
    ok: bool,
    /// Only an authorized request gets this member.
    uptime_s: Option<f64>,
}

/// Returns whether `/healthz` shows the link its details, or `None` if the server does not respond like a relay.
pub(crate) fn is_authorized(link: &RelayLink) -> Result<Option<bool>, LinkError> {
    let mut body = link.get("/healthz")?.into_bytes();
    let health = simd_json::from_slice::<HealthResponse>(&mut body).ok().filter(|health| health.ok);

    Ok(health.map(|health| health.uptime_s.is_some()))
}
