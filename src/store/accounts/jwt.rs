//! What the account store knows about JWTs, which it does not verify itself.

/// The optional claims of a JWT that signs in.
#[derive(Debug, Clone, Default)]
pub(crate) struct JwtDetails {
    /// The `iat` claim, in milliseconds since 1970.
    pub(crate) issued_ms: Option<u64>,
    /// The `jti` claim.
    pub(crate) id: Option<String>,
}

/// Takes an account's name and a JWT's `jti`, and returns whether the current settings let that JWT use the account,
/// ignoring its expiry. A phone that signed in with the JWT receives pushes only while this returns true.
pub(crate) type JwtCheck = Box<dyn Fn(&str, Option<&str>) -> bool + Send>;
