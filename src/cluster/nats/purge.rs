//! Purges the records of one subject.

use std::time::Duration;

use async_nats::jetstream::response::Response;
use async_nats::jetstream::stream::{PurgeRequest, PurgeResponse};
use async_nats::{Request, RequestErrorKind};

use super::{NatsStream, error_text};
use crate::cluster::record::decode_json;
use crate::ops::config::ClusterSettings;

/// NATS may have to rewrite many files for one purge.
const PURGE_TIMEOUT: Duration = Duration::from_secs(40);
/// NATS refuses a purge with both `seq` and `keep`, and no record has this subject.
const INVALID_PURGE: &str = r#"{"filter":"aep.none","seq":2,"keep":1}"#;

impl NatsStream {
    /// Returns why this relay cannot purge, if it cannot. Changes nothing.
    pub(in crate::cluster) async fn find_purge_obstacle(
        &self,
        settings: &ClusterSettings,
    ) -> Result<Option<String>, String> {
        if let Some(risk) = self.find_purge_risk(settings).await? {
            return Ok(Some(risk));
        }

        let subject = self.api_subject("STREAM.PURGE");
        let probe = || self.client.request(subject.clone(), INVALID_PURGE.into());
        let mut reply = probe().await;

        // NATS does not reply to a forbidden request. This second request tells that from an outage.
        if self.ensure_exists().await?.config.deny_purge {
            return Ok(Some(format!("the NATS stream {} has deny_purge set", self.config.name)));
        }

        // An outage may have ended between those two requests.
        if reply.is_err() {
            reply = probe().await;
        }

        match reply {
            Ok(_) => Ok(None),
            Err(error) if matches!(error.kind(), RequestErrorKind::TimedOut | RequestErrorKind::NoResponders) => {
                Ok(Some(format!("NATS ignores this relay's purge requests; allow its user to publish to {subject}")))
            }
            Err(error) => Err(error_text(error)),
        }
    }

    /// Purges a subject's records below the sequence number `end`.
    pub(in crate::cluster) async fn purge_before(&self, subject: String, end: u64) -> Result<(), String> {
        let payload = simd_json::to_vec(&PurgeRequest { filter: Some(subject), sequence: Some(end), keep: None });
        let request = Request::new().payload(payload.map_err(error_text)?.into()).timeout(Some(PURGE_TIMEOUT));
        let reply = self.client.send_request(self.api_subject("STREAM.PURGE"), request).await.map_err(error_text)?;

        match decode_json(&reply.payload) {
            Some(Response::Ok(PurgeResponse { success: true, .. })) => Ok(()),
            Some(Response::Err { error }) => Err(error_text(error)),
            _ => Err("NATS did not confirm the purge".to_owned()),
        }
    }
}
