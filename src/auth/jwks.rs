//! Downloads an identity provider's keys.

use std::error::Error;
use std::time::Duration;

use ureq::Agent;

use super::keys::{self, JwtKey};
use crate::ops::https;

const TIMEOUT: Duration = Duration::from_secs(5);
const BYTES_MAX: u64 = 1 << 20;

/// Fetches a JWK set. Redirects are refused, because they could lead from HTTPS to HTTP.
pub(crate) fn fetch(url: &str) -> Result<Vec<JwtKey>, Box<dyn Error>> {
    let mut config = Agent::config_builder().proxy(None).max_redirects(0).timeout_global(Some(TIMEOUT));
    if url.starts_with("https:") {
        config = config.tls_config(https::trusting_system());
    }
    let mut response = Agent::from(config.build()).get(url).call()?;
    if response.status() != 200 {
        return Err(format!("the identity provider responded with HTTP status {}", response.status()).into());
    }
    Ok(keys::from_jwks(&mut response.body_mut().with_config().limit(BYTES_MAX).read_to_vec()?)?)
}
