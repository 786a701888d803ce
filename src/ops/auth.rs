//! Parses bearer tokens and checks the one that a request presents.
//!
//! A token is 1 to [`TOKEN_BYTES_MAX`] visible ASCII characters. `Debug` and errors never show it. Comparisons take
//! constant time, so they reveal neither the token's length nor how much of a guess was right.

use std::fmt;
use std::sync::LazyLock;

use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use crate::limits::TOKEN_BYTES_MAX;

const WORDS: usize = TOKEN_BYTES_MAX / size_of::<u64>();

/// The log target of the audit lines for allowed control commands. It has its own rate limit.
pub(crate) const AUDIT_TARGET: &str = "aep_relay::audit";

/// The header in which the relay's requests to its own listener carry [`Token::random_process_token`].
pub(crate) const OWN_PROCESS_HEADER: &str = "aep-relay-process";

/// The longest JWT that is accepted.
pub(crate) const JWT_BYTES_MAX: usize = 16 << 10;

/// The SHA-256 of a token or key.
pub(crate) type TokenHash = [u8; 32];

pub(crate) fn hash_token(secret: &[u8]) -> TokenHash {
    Sha256::digest(secret).into()
}

/// A bearer token. It is never displayed, and is compared in constant time.
#[derive(Clone)]
pub struct Token(
    PaddedToken,
    /// A JWT that is too long for `PaddedToken`. A client command can send it, but no request matches it.
    Option<Box<str>>,
);

impl Token {
    /// Describes a valid token, for error messages.
    pub const ACCEPTED: &'static str = "1 to 1024 visible ASCII characters, no spaces";

    /// Parses a token. Returns `None` unless it matches [`Token::ACCEPTED`], which a header can carry intact.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        bytes.iter().all(u8::is_ascii_graphic).then(|| PaddedToken::new(bytes))?.map(|padded| Self(padded, None))
    }

    /// Parses a token that a client command sends, which may be a long JWT.
    pub(crate) fn parse_for_client_command(text: &str) -> Option<Self> {
        let is_jwt =
            text.len() <= JWT_BYTES_MAX && text.contains('.') && text.bytes().all(|byte| byte.is_ascii_graphic());
        Self::parse(text.as_bytes()).or_else(|| is_jwt.then(|| Self(PaddedToken::EMPTY, Some(text.into()))))
    }

    /// Returns a random token that only this process knows.
    pub(crate) fn random_process_token() -> &'static Self {
        static TOKEN: LazyLock<Token> = LazyLock::new(|| {
            Token(PaddedToken::new(uuid::Uuid::new_v4().to_string().as_bytes()).unwrap_or(PaddedToken::EMPTY), None)
        });
        &TOKEN
    }

    pub(crate) fn hash(&self) -> TokenHash {
        hash_token(parse_bearer(self.authorization().as_bytes()).unwrap_or_default())
    }

    /// Returns the `Authorization` header value for this token.
    #[must_use]
    pub(crate) fn authorization(&self) -> String {
        // Zero bytes are padding.
        let bytes = self.0.words.iter().flat_map(|word| word.to_be_bytes()).filter(|byte| *byte != 0);
        let token: String = bytes.map(char::from).collect();
        format!("Bearer {}", self.1.as_deref().unwrap_or(&token))
    }

    fn matches(&self, presented: &[u8]) -> bool {
        // Compare even if the input is empty or too long, to take the same time.
        let (presented, possible) = PaddedToken::new(presented).map_or((PaddedToken::EMPTY, 0), |padded| (padded, 1));
        let equal = self.0.words.ct_eq(&presented.words) & self.0.len.ct_eq(&presented.len);
        (equal & subtle::Choice::from(possible)).into()
    }
}

impl PartialEq for Token {
    fn eq(&self, other: &Self) -> bool {
        bool::from(self.0.words.ct_eq(&other.0.words) & self.0.len.ct_eq(&other.0.len)) && self.1 == other.1
    }
}

impl Eq for Token {}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

/// A token padded to a fixed size for constant-time comparison.
#[derive(Clone)]
struct PaddedToken {
    words: [u64; WORDS],
    len: u64,
}

impl PaddedToken {
    const EMPTY: Self = Self { words: [0; WORDS], len: 0 };

    /// Returns `None` if `bytes` is empty or too long.
    fn new(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() || bytes.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let mut padded = Self { len: bytes.len() as u64, ..Self::EMPTY };
        for (word, chunk) in padded.words.iter_mut().zip(bytes.chunks(size_of::<u64>())) {
            *word = chunk.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
        }
        Some(padded)
    }
}

/// Access control by one optional token, and by a second one that reads only the metrics.
#[derive(Debug, Clone)]
pub(crate) struct Access {
    token: Option<Token>,
    metrics_token: Option<Token>,
    /// Whether `token` belongs to another listener, and so allows no changes on this one.
    is_read_only: bool,
}

impl Access {
    /// Requires `token`. Without one, any client may read and publish, and commands are refused.
    #[must_use]
    pub(crate) fn new(token: Option<Token>) -> Self {
        Self { token, metrics_token: None, is_read_only: false }
    }

    /// Requires `token` for reading anything but the metrics, and refuses all changes.
    pub(crate) fn read_only(token: Option<Token>) -> Self {
        Self { is_read_only: true, ..Self::new(token) }
    }

    pub(crate) fn has_token(&self) -> bool {
        self.token.is_some()
    }

    pub(crate) fn has_same_token(&self, other: &Self) -> bool {
        self.token == other.token
    }

    /// Adds the token that reads only the metrics.
    pub(crate) fn with_metrics_token(self, metrics_token: Option<Token>) -> Self {
        Self { metrics_token, ..self }
    }

    /// Returns whether a request with this `Authorization` header may read `/metrics` without the listener's token.
    ///
    /// The metrics token reads `/metrics` on both listeners, and every other route treats it as a wrong token. It does not
    /// turn authentication on.
    pub(crate) fn opens_metrics(&self, authorization: Option<&[u8]>) -> bool {
        let presented = presented_token(authorization, None);
        self.is_read_only
            || self.metrics_token.as_ref().zip(presented).is_some_and(|(token, presented)| token.matches(presented))
    }

    /// Returns whether control commands are routed. They need a configured token, even for local clients.
    #[must_use]
    pub(crate) fn control_enabled(&self) -> bool {
        self.has_token() && !self.is_read_only
    }

    /// Checks a request's `Authorization` header or its decoded `access_token` query parameter.
    ///
    /// A `Bearer` header takes precedence, even if it is wrong. Other schemes are ignored, because proxies use them for
    /// their own credentials.
    #[must_use]
    pub(crate) fn permits(&self, authorization: Option<&[u8]>, access_token: Option<&str>) -> bool {
        let Some(token) = &self.token else { return true };
        presented_token(authorization, access_token).is_some_and(|presented| token.matches(presented))
    }
}

/// Returns the token in a `Bearer` header, or else `access_token`.
#[must_use]
pub(crate) fn presented_token<'a>(authorization: Option<&'a [u8]>, access_token: Option<&'a str>) -> Option<&'a [u8]> {
    authorization.and_then(parse_bearer).or(access_token.map(str::as_bytes))
}

/// Returns whether the value of [`OWN_PROCESS_HEADER`] proves that this process has sent a request.
pub(crate) fn is_own_process(field: Option<&[u8]>) -> bool {
    presented_token(field, None).is_some_and(|presented| Token::random_process_token().matches(presented))
}

const SCHEME: &[u8] = b"bearer";

/// Returns the credentials of an `Authorization` header whose scheme is `Bearer`, in any letter case. RFC 9110 §11.4
/// allows only spaces after the scheme. Other whitespace stays in the result, which then matches no token.
fn parse_bearer(field: &[u8]) -> Option<&[u8]> {
    let (scheme, rest) = field.split_at_checked(SCHEME.len())?;
    let ends = rest.first().is_none_or(|byte| !byte.is_ascii_graphic());
    let spaces = rest.iter().take_while(|byte| **byte == b' ').count();
    (ends && scheme.eq_ignore_ascii_case(SCHEME)).then(|| rest.get(spaces..).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn access_requiring_token(token: &str) -> Access {
        Access::new(Some(Token::parse(token.as_bytes()).unwrap()))
    }

    #[test]
    fn without_a_token_access_is_open_and_control_is_disabled() {
        let open = Access::new(None);
        assert!(open.permits(None, None));
        assert!(open.permits(Some(b"Bearer whatever"), None));
        assert!(!open.control_enabled());
        assert!(access_requiring_token("t").control_enabled());
    }

    #[test]
    fn bearer_scheme_is_case_insensitive_and_allows_extra_spaces() {
        let access = access_requiring_token("s3cret");
        for field in ["Bearer s3cret", "bearer s3cret", "BEARER   s3cret"] {
            assert!(access.permits(Some(field.as_bytes()), None), "{field}");
        }
        for field in
            ["", "s3cret", "Bearer", "Bearer ", "Bearers3cret", "Basic s3cret", "Bearer\ts3cret", "Token s3cret"]
        {
            assert!(!access.permits(Some(field.as_bytes()), None), "{field}");
        }
    }

    #[test]
    fn wrong_header_token_is_rejected_despite_a_valid_query_token() {
        let access = access_requiring_token("s3cret");
        assert!(access.permits(None, Some("s3cret")));
        assert!(!access.permits(None, Some("other")));
        assert!(!access.permits(None, Some("")));
        assert!(!access.permits(None, None));
        assert!(!access.permits(Some(b"Bearer other"), Some("s3cret")));
        for field in ["Bearer", "bearer ", "Bearer\ts3cret", "BEARER \ts3cret"] {
            assert!(!access.permits(Some(field.as_bytes()), Some("s3cret")), "{field}");
        }
        assert!(access.permits(Some(b"Bearer s3cret"), Some("other")));
    }

    #[test]
    fn non_bearer_scheme_yields_no_token() {
        let access = access_requiring_token("s3cret");
        for field in ["Basic dTpw", "Basic s3cret", "Bearers3cret", "Bearer-x s3cret", "s3cret", "Negotiate", ""] {
            assert!(access.permits(Some(field.as_bytes()), Some("s3cret")), "{field}");
            assert!(!access.permits(Some(field.as_bytes()), Some("other")), "{field}");
            assert!(!access.permits(Some(field.as_bytes()), None), "{field}");
        }
    }

    #[test]
    fn similar_tokens_are_refused() {
        let access = access_requiring_token("abcdefgh1");
        for presented in ["abcdefgh", "abcdefgh1\0", "\0abcdefgh1", "abcdefgh2", "Abcdefgh1", "abcdefgh1abcdefgh1"] {
            assert!(!access.permits(None, Some(presented)), "{presented:?}");
        }
        assert!(!access.permits(None, Some(&"a".repeat(TOKEN_BYTES_MAX + 1))));
    }

    #[test]
    fn only_visible_ascii_of_a_bounded_length_is_a_token() {
        assert!(Token::parse("a".repeat(TOKEN_BYTES_MAX).as_bytes()).is_some());
        assert!(Token::parse("a".repeat(TOKEN_BYTES_MAX + 1).as_bytes()).is_none());
        for bytes in [&b""[..], b"a b", b" a", b"a\n", b"a\0", "ä".as_bytes(), b"\x7f", b"\xff"] {
            assert!(Token::parse(bytes).is_none(), "{bytes:?}");
        }
        assert!(Token::ACCEPTED.contains(&TOKEN_BYTES_MAX.to_string()));
    }

    #[test]
    fn a_token_is_never_shown() {
        let shown = format!("{:?}", access_requiring_token("hunter2"));
        assert!(!shown.contains("hunter2"), "{shown}");
    }

    proptest! {
        #[test]
        fn only_the_configured_token_is_accepted(configured in "[!-~]{1,40}", presented in "[!-~]{1,40}") {
            let access = access_requiring_token(&configured);
            prop_assert!(access.permits(None, Some(&configured)));
            prop_assert_eq!(access.permits(None, Some(&presented)), configured == presented);
        }

        #[test]
        fn a_tokens_own_authorization_header_is_accepted(token in "[!-~]{1,40}") {
            let field = Token::parse(token.as_bytes()).unwrap().authorization();
            prop_assert!(access_requiring_token(&token).permits(Some(field.as_bytes()), None));
        }

        #[test]
        fn arbitrary_headers_never_cause_a_panic(field in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = access_requiring_token("t").permits(Some(&field), None);
        }
    }
}
