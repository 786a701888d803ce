//! `TLS13_AES_128_GCM_SHA256` with less memory per connection.
//!
//! An expanded AES-GCM key takes over 500 bytes, and a consumer hardly ever uses its receiving key. This suite stores
//! that key unexpanded and expands it for each incoming record. Everything else is rustls's own suite.

use std::sync::OnceLock;

use ring::aead::{self, AES_128_GCM, Aad, LessSafeKey, UnboundKey};
use rustls::crypto::CipherSuiteCommon;
use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, InboundPlainMessage, Iv, MessageDecrypter, MessageEncrypter, Nonce,
    Tls13AeadAlgorithm, UnsupportedOperationError, make_tls13_aad,
};
use rustls::{CipherSuite, ConnectionTrafficSecrets, Error, SupportedCipherSuite, Tls13CipherSuite};

/// Replaces `suite` with its compact form, if it has one.
pub(super) fn replace(suite: &mut SupportedCipherSuite) {
    static AEAD: OnceLock<CompactAes128> = OnceLock::new();
    static SUITE: OnceLock<Tls13CipherSuite> = OnceLock::new();
    if let Some(usual) = suite.tls13().filter(|usual| usual.common.suite == CipherSuite::TLS13_AES_128_GCM_SHA256) {
        *suite = SupportedCipherSuite::Tls13(SUITE.get_or_init(|| Tls13CipherSuite {
            common: CipherSuiteCommon { ..usual.common },
            aead_alg: AEAD.get_or_init(|| CompactAes128(usual.aead_alg)),
            ..*usual
        }));
    }
}

struct CompactAes128(&'static dyn Tls13AeadAlgorithm);

impl Tls13AeadAlgorithm for CompactAes128 {
    fn encrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageEncrypter> {
        self.0.encrypter(key, iv)
    }

    fn decrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageDecrypter> {
        Box::new(UnexpandedKey { key, iv })
    }

    fn key_len(&self) -> usize {
        self.0.key_len()
    }

    fn extract_keys(&self, key: AeadKey, iv: Iv) -> Result<ConnectionTrafficSecrets, UnsupportedOperationError> {
        self.0.extract_keys(key, iv)
    }
}

struct UnexpandedKey {
    key: AeadKey,
    iv: Iv,
}

impl MessageDecrypter for UnexpandedKey {
    /// Authenticates and decrypts one record (RFC 8446, section 5.2).
    fn decrypt<'a>(
        &mut self,
        mut record: InboundOpaqueMessage<'a>,
        seq: u64,
    ) -> Result<InboundPlainMessage<'a>, Error> {
        let header = Aad::from(make_tls13_aad(record.payload.len()));
        let nonce = aead::Nonce::assume_unique_for_key(Nonce::new(&self.iv, seq).0);
        let len = UnboundKey::new(&AES_128_GCM, self.key.as_ref())
            .and_then(|key| Ok(LessSafeKey::new(key).open_in_place(nonce, header, &mut record.payload)?.len()))
            .map_err(|_| Error::DecryptError)?;
        record.payload.truncate(len);
        record.into_tls13_unpadded_message()
    }
}
