//! The tokens of each user's page and server, with the grants that `docs/examples/chat/server.mjs` needs to answer.

use std::time::Duration;

use serde_json::{Value, json};

use crate::load::answer_arguments::{AnswerArgs, TurnArgs};
use crate::load::arguments::CommonArgs;
use crate::load::failure::Failure;
use crate::load::jwt::{JwtSigner, refused_jwt_failure};

#[derive(Debug)]
pub(super) struct Tokens<'a> {
    turns: &'a TurnArgs,
    /// Signs the JWTs. Without it, every request has `shared`.
    signer: Option<JwtSigner<'a>>,
    shared: Option<&'a str>,
    /// The length of the run, which the token for the metrics must outlast.
    run_time: Duration,
}

impl<'a> Tokens<'a> {
    pub(super) fn new(common: &'a CommonArgs, arguments: &'a AnswerArgs) -> Result<Self, Failure> {
        let signer = JwtSigner::new(&arguments.jwt)?;
        let run_time = arguments.warmup.saturating_add(arguments.duration);
        Ok(Self { turns: &arguments.turns, signer, shared: common.token.as_deref(), run_time })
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
        match (status, &self.signer) {
            (401, None) => Failure::Unauthorized { request, with_token: self.shared.is_some() },
            (401, Some(_)) => refused_jwt_failure(request),
            _ => Failure::Refused { request, status, answer },
        }
    }

    fn header(&self, subject: &str, grants: &Value) -> String {
        let token = self.sign_or_share(subject, grants, self.turns.answer_time * self.turns.turns);
        token.map_or(String::new(), |token| format!("Authorization: Bearer {token}\r\n"))
    }

    fn sign_or_share(&self, subject: &str, grants: &Value, needed_for: Duration) -> Option<String> {
        let signed = self.signer.as_ref().map(|signer| signer.sign(subject, grants, needed_for));
        signed.or_else(|| self.shared.map(str::to_owned))
    }
}
