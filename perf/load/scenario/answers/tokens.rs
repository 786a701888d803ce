//! The tokens of each user's page and server, with the subjects and grants of `docs/examples/chat/server.mjs`.

use std::fs::File;
use std::time::{Duration, SystemTime};

use aep_relay::internals::{read_and_decode, trim_bom_and_whitespace};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use serde_json::{Value, json};

use crate::load::answer_arguments::TurnArgs;
use crate::load::arguments::CommonArgs;
use crate::load::failure::Failure;

const SECRET_FILE_BYTES_MAX: u64 = 64 << 10;
/// A JWT outlasts the run's longest connection by this long.
const SPARE_LIFETIME: Duration = Duration::from_secs(15 * 60);

#[derive(Debug)]
pub(super) struct Tokens<'a> {
    turns: &'a TurnArgs,
    /// Signs the JWTs. Without it, every request has `shared`.
    key: Option<hmac::Key>,
    shared: Option<&'a str>,
    /// The length of the run, which the token for the metrics must outlast.
    run_time: Duration,
}

impl<'a> Tokens<'a> {
    pub(super) fn new(common: &'a CommonArgs, turns: &'a TurnArgs, run_time: Duration) -> Result<Self, Failure> {
        let read = |path| File::open(path).and_then(|file| read_and_decode(file, SECRET_FILE_BYTES_MAX));
        let secret = turns.jwt_secret_file.as_ref().map(read).transpose();
        let secret = secret.map_err(|error| Failure::Usage(format!("--jwt-secret-file: {error}")))?;
        let key = secret.map(|secret| hmac::Key::new(hmac::HMAC_SHA256, trim_bom_and_whitespace(&secret).as_bytes()));
        Ok(Self { turns, key, shared: common.token.as_deref(), run_time })
    }

    /// Returns the token that reads the relay's metrics.
    pub(super) fn inspector(&self) -> Option<String> {
        self.sign_or_share("aep-load", &json!({ "inspect": true }), self.run_time)
    }

    /// Returns the `Authorization` line of a user's page.
    pub(super) fn page_header(&self, user: &str) -> String {
        let session = format!("{user}/*");
        let read = json!([{ "filter": { "session": session } }]);
        self.header(user, &json!({ "read": read, "command": [{ "session": session, "type": "control.cancel" }] }))
    }

    /// Returns the `Authorization` line of the server that answers a user.
    pub(super) fn server_header(&self, user: &str) -> String {
        let filter = json!({ "session": format!("{user}/*") });
        self.header(&format!("server:{user}"), &json!({ "publish": [filter], "read": [{ "filter": filter }] }))
    }

    /// Returns the failure for an error response.
    pub(super) fn failure_from_response(&self, request: &'static str, status: u16, answer: String) -> Failure {
        match (status, &self.key) {
            (401, None) => Failure::Unauthorized { request, with_token: self.shared.is_some() },
            (401, Some(_)) => Failure::Usage(format!(
                "{request} was refused with 401: check --jwt-secret-file, --jwt-issuer and --jwt-audience"
            )),
            _ => Failure::Refused { request, status, answer },
        }
    }

    fn header(&self, subject: &str, grants: &Value) -> String {
        let token = self.sign_or_share(subject, grants, self.turns.answer_time * self.turns.turns);
        token.map_or(String::new(), |token| format!("Authorization: Bearer {token}\r\n"))
    }

    fn sign_or_share(&self, subject: &str, grants: &Value, needed_for: Duration) -> Option<String> {
        let Some(key) = &self.key else { return self.shared.map(str::to_owned) };
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let expiry = (now + SPARE_LIFETIME).saturating_add(needed_for).as_secs();
        let TurnArgs { jwt_issuer, jwt_audience, .. } = self.turns;
        let claims = json!({ "iss": jwt_issuer, "aud": jwt_audience, "sub": subject, "exp": expiry, "aep": grants });
        let signed = [r#"{"alg":"HS256"}"#, &claims.to_string()].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
        Some(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(hmac::sign(key, signed.as_bytes()))))
    }
}
