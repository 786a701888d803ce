//! The credentials for NATS. Their files are read again for every connection, so a renewal needs no restart.

use std::sync::{Mutex, PoisonError};

use async_nats::Auth;
use nkeys::KeyPair;

use crate::ops::config::ClusterSettings;

pub(in crate::cluster) struct NatsLogin {
    settings: ClusterSettings,
    /// The last usable content of each file. It stays in use while the file is missing or incomplete.
    password: Mutex<Option<String>>,
    key: Mutex<Option<UserKey>>,
}

/// The content of a credentials file.
struct UserKey {
    /// `None` if the file holds only an NKey seed.
    jwt: Option<String>,
    pair: KeyPair,
}

impl NatsLogin {
    /// Fails if the credentials file is unusable.
    pub(in crate::cluster) fn new(settings: &ClusterSettings) -> Result<Self, String> {
        let key = settings.creds.as_ref().map(|file| {
            let key = file.read().map_err(|error| error.to_string()).and_then(|text| UserKey::parse(&text));
            key.map_err(|error| format!("cannot use AEP_CLUSTER_CREDS {file}: {error}"))
        });
        let password = settings.password.clone().map(|password| password.0);
        Ok(Self { settings: settings.clone(), password: Mutex::new(password), key: Mutex::new(key.transpose()?) })
    }

    /// Returns the current credentials for a server that sent `nonce`.
    pub(super) fn auth_for_nonce(&self, nonce: &[u8]) -> Result<Auth, String> {
        let mut auth = Auth::new();
        let mut password = self.password.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(renewed) = self.settings.password_file.as_ref().and_then(|file| file.read_again()) {
            *password = Some(renewed);
        }
        match &self.settings.user {
            Some(user) => (auth.username, auth.password) = (Some(user.clone()), password.clone()),
            None => auth.token = password.clone(),
        }
        let mut key = self.key.lock().unwrap_or_else(PoisonError::into_inner);
        let renewed = self.settings.creds.as_ref().and_then(|file| file.read_again());
        if let Some(renewed) = renewed.and_then(|text| UserKey::parse(&text).ok()) {
            *key = Some(renewed);
        }
        if let Some(UserKey { jwt, pair }) = &*key {
            auth.signature = Some(pair.sign(nonce).map_err(|error| error.to_string())?);
            auth.nkey = jwt.is_none().then(|| pair.public_key());
            auth.jwt = jwt.clone();
        }
        Ok(auth)
    }
}

impl UserKey {
    /// Finds the JWT and the seed by their prefixes. The other lines of the file are delimiters and advice.
    fn parse(text: &str) -> Result<Self, String> {
        let line = |prefix| text.lines().map(str::trim).find(|line| line.starts_with(prefix) && !line.contains(' '));
        let seed = line("SU").ok_or("the file contains no NKey seed of a user")?;
        let pair = KeyPair::from_seed(seed).map_err(|_| "the NKey seed is truncated or damaged")?;
        Ok(Self { jwt: line("eyJ").map(str::to_owned), pair })
    }
}
