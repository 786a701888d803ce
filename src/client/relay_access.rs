//! Chooses the token and the CAs with which a command connects to a relay.
//!
//! `ops/config/target_url.rs` chooses the address.

#[cfg(feature = "client")]
use std::path::PathBuf;

use rustls::pki_types::CertificateDer;

#[cfg(feature = "client")]
use super::installation::{Installation, read_token};
use crate::ops::auth::Token;
use crate::ops::config::Config;
use crate::ops::https_client_tls;
use crate::ops::relay_url::RelayUrl;

/// A relay's address, with the token to send and the CAs to trust.
pub(crate) struct RelayAccess {
    pub(crate) url: RelayUrl,
    pub(crate) token: Option<Token>,
    /// The file to read again when the relay refuses the token.
    #[cfg(feature = "client")]
    pub(crate) token_file: Option<PathBuf>,
    /// `None` stands for the system's CAs.
    pub(crate) ca: Option<Vec<CertificateDer<'static>>>,
}

impl RelayAccess {
    /// Uses `token` and the system's CAs, whatever the settings are.
    pub(crate) fn new(url: &RelayUrl, token: Option<&Token>) -> Self {
        Self {
            url: url.clone(),
            token: token.cloned(),
            #[cfg(feature = "client")]
            token_file: None,
            ca: None,
        }
    }

    /// Uses `token` and the configured CAs.
    pub(crate) fn with_token(url: &RelayUrl, token: Option<&Token>, config: &Config) -> Self {
        Self { ca: config.tls.ca.clone(), ..Self::new(url, token) }
    }

    /// Uses the configured token and CAs. If no token is configured and `url` is the address of the relay that `setup`
    /// has installed, uses that relay's token.
    pub(crate) fn find(url: &RelayUrl, config: &Config) -> Self {
        #[cfg(feature = "client")]
        if let Some(installed) = Self::from_setup(url, config).filter(|installed| installed.url == *url) {
            return installed;
        }

        Self {
            // A pipe, as in `--token-file <(command)`, can be read only once.
            #[cfg(feature = "client")]
            token_file: config.client_token_file.clone().filter(|file| file.is_file()),
            ..Self::with_token(url, config.token.as_ref(), config)
        }
    }

    /// Works like [`Self::find`], but also takes `localhost` for the relay of `setup`. The token then goes to
    /// 127.0.0.1, because `localhost` could reach another program on `::1`.
    #[cfg(feature = "client")]
    pub(crate) fn find_with_localhost_alias(url: &RelayUrl, config: &Config) -> Self {
        Self::from_setup(url, config).unwrap_or_else(|| Self::find(url, config))
    }

    #[cfg(feature = "client")]
    fn from_setup(url: &RelayUrl, config: &Config) -> Option<Self> {
        if config.token.is_some() {
            return None;
        }

        let installation = Installation::locate().ok()?;
        let choices = installation.read_choices().ok()?.filter(|choices| choices.is_relay_url(&url.to_string()))?;
        let token = read_token(&installation.token)?;
        Some(Self { token_file: Some(installation.token), ..Self::new(&choices.url(), Some(&token)) })
    }

    /// Loads the CAs to trust. There are none without TLS.
    pub(crate) fn load_roots(&self) -> Vec<CertificateDer<'static>> {
        if !self.url.is_secure() {
            return Vec::new();
        }
        self.ca.clone().unwrap_or_else(https_client_tls::system_roots)
    }
}
