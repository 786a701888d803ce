//! Signs the JWTs that give each simulated user its own subject.

use std::fs::File;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use aep_relay::internals::{read_and_decode, trim_bom_and_whitespace};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::Args;
use ring::hmac;
use serde_json::{Value, json};

use super::failure::Failure;

const SECRET_FILE_BYTES_MAX: u64 = 64 << 10;
/// A JWT outlasts the time for which it is needed by this long.
const SPARE_LIFETIME: Duration = Duration::from_secs(15 * 60);

/// The secret and the claims of the users' JWTs.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "JWT options")]
pub(crate) struct JwtArgs {
    /// Sign JWTs with a subject for each user, with the secret in this file (default: all users share one token)
    #[arg(long, value_name = "FILE")]
    pub(crate) jwt_secret_file: Option<PathBuf>,
    /// The issuer of the JWTs
    #[arg(long, default_value = "chat", requires = "jwt_secret_file", value_name = "ISSUER")]
    pub(crate) jwt_issuer: String,
    /// The audience of the JWTs
    #[arg(long, default_value = "aep-relay", requires = "jwt_secret_file", value_name = "AUDIENCE")]
    pub(crate) jwt_audience: String,
    /// The result of reading the secret. All steps of a search share it, because the file may be a pipe.
    #[arg(skip)]
    key: Arc<OnceLock<Result<hmac::Key, String>>>,
}

#[derive(Debug)]
pub(crate) struct JwtSigner<'a> {
    arguments: &'a JwtArgs,
    key: hmac::Key,
}

impl<'a> JwtSigner<'a> {
    /// Reads the secret. Returns `None` without `--jwt-secret-file`.
    pub(crate) fn new(arguments: &'a JwtArgs) -> Result<Option<Self>, Failure> {
        let Some(path) = &arguments.jwt_secret_file else { return Ok(None) };
        let key = arguments.key.get_or_init(|| {
            let secret = File::open(path).and_then(|file| read_and_decode(file, SECRET_FILE_BYTES_MAX));
            let secret = secret.map_err(|error| format!("--jwt-secret-file: {error}"))?;
            Ok(hmac::Key::new(hmac::HMAC_SHA256, trim_bom_and_whitespace(&secret).as_bytes()))
        });
        let key = key.clone().map_err(Failure::Usage)?;
        Ok(Some(Self { arguments, key }))
    }

    pub(crate) fn sign(&self, subject: &str, grants: &Value, needed_for: Duration) -> String {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let expiry = (now + SPARE_LIFETIME).saturating_add(needed_for).as_secs();
        let JwtArgs { jwt_issuer, jwt_audience, .. } = self.arguments;
        let claims = json!({ "iss": jwt_issuer, "aud": jwt_audience, "sub": subject, "exp": expiry, "aep": grants });
        let signed = [r#"{"alg":"HS256"}"#, &claims.to_string()].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(hmac::sign(&self.key, signed.as_bytes())))
    }
}

/// Returns the failure of a request whose JWT got 401.
pub(crate) fn refused_jwt_failure(request: &str) -> Failure {
    Failure::Usage(format!("{request} was refused with 401: check --jwt-secret-file, --jwt-issuer and --jwt-audience"))
}
