//! Explains why a client has refused a server's certificate.
//!
//! `aep-load` compiles this file too, so it must not import from this crate.

/// Explains the verification error `CaUsedAsEndEntity`.
pub(crate) const CA_AS_SERVER_ADVICE: &str = "the server's certificate is marked as a CA, which is what `openssl req \
    -x509` does by default; create it again with your host name in place of localhost: `openssl req -x509 -key key.pem \
    -out cert.pem -days 365 -subj /CN=localhost -addext subjectAltName=DNS:localhost,IP:127.0.0.1 -addext \
    basicConstraints=CA:FALSE`";

/// Returns a message with advice, if connecting to `server` failed because of its certificate.
pub fn explain_certificate_error(server: &str, reason: &str) -> Option<String> {
    let explanation = if reason.contains("CaUsedAsEndEntity") {
        CA_AS_SERVER_ADVICE.to_owned()
    } else if reason.contains("invalid peer certificate") {
        format!("{reason}; check the host name, or pass the CA file with --tls-ca")
    } else {
        return None;
    };
    Some(format!("cannot verify the TLS certificate of {server}: {explanation}"))
}
