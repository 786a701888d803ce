//! Logging in to NATS with a credentials file. The test issues the operator, account and user JWTs itself.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};

use crate::failures::expect_startup_failure;
use crate::nats::{JETSTREAM, Nats, ServerSandbox, start_clustered_relay};
use crate::support::wait_until;
use crate::{events, is_ready, replay_events_and_notices};

/// An NKey: an Ed25519 key whose text form starts with its role, `O`, `A` or `U`.
struct NatsKey {
    pair: Ed25519KeyPair,
    public: String,
    seed: String,
}

impl NatsKey {
    fn new(role: u8) -> Self {
        let mut seed = [0; 32];
        let prefix = (role - b'A') << 3;
        getrandom::fill(&mut seed).unwrap();
        let pair = Ed25519KeyPair::from_seed_unchecked(&seed).unwrap();
        let public = encode_nkey(&[prefix], pair.public_key().as_ref());
        Self { pair, public, seed: encode_nkey(&[((b'S' - b'A') << 3) | (prefix >> 5), prefix << 3], &seed) }
    }

    fn issue_jwt(&self, subject: &Self, mut claims: Value) -> String {
        claims["version"] = json!(2);
        let header = json!({ "typ": "JWT", "alg": "ed25519-nkey" });
        let expiry = claims.as_object_mut().unwrap().remove("exp").unwrap_or(json!(0));
        let body = json!({ "iat": 1, "exp": expiry, "iss": self.public, "sub": subject.public, "nats": claims });
        let signed = [header, body].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(self.pair.sign(signed.as_bytes())))
    }
}

/// Returns the base32 text of a prefix, a key and their CRC-16/XMODEM.
fn encode_nkey(prefix: &[u8], key: &[u8]) -> String {
    let shift = |crc: u16, _| (crc << 1) ^ ((crc >> 15) * 0x1021);
    let crc = prefix.iter().chain(key).fold(0, |crc, byte| (0..8).fold(crc ^ (u16::from(*byte) << 8), shift));
    let bytes = [prefix, key, &crc.to_le_bytes()].concat();
    let bit = |at: usize| bytes.get(at / 8).map_or(0, |byte| usize::from(byte >> (7 - at % 8)) & 1);
    let digits = (0..bytes.len() * 8).step_by(5).map(|start| (start..start + 5).fold(0, |sum, at| 2 * sum + bit(at)));
    digits.map(|digit| char::from(b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567"[digit])).collect()
}

#[test]
#[ignore = "needs nats-server"]
fn credentials_file_needs_the_matching_seed_and_is_read_again_after_it_expires() {
    let [operator, system, account, user, other] = b"OAAUU".map(NatsKey::new);
    let limits = json!({ "subs": -1, "conn": -1, "data": -1, "payload": -1, "disk_storage": -1, "mem_storage": -1 });
    let accounts = json!({
        &system.public: operator.issue_jwt(&system, json!({ "type": "account" })),
        &account.public: operator.issue_jwt(&account, json!({ "type": "account", "limits": limits })),
    });
    let config = format!(
        "{JETSTREAM}\noperator: {:?}\nsystem_account: {:?}\nresolver: MEMORY\nresolver_preload: {accounts:#}",
        operator.issue_jwt(&operator, json!({ "type": "operator" })),
        system.public
    );
    let nats = Nats::start_with(ServerSandbox::new(), &config);
    let path = nats.site.directory.join("user.creds").display().to_string();
    let write = |key: &NatsKey, expiry: u64| {
        let claims = json!({ "type": "user", "subs": -1, "data": -1, "payload": 100_000, "exp": expiry });
        let block = |name, text| format!("-----BEGIN {name}-----\n{text}\n------END {name}------\n\n");
        let jwt = account.issue_jwt(&user, claims);
        let seed = &key.seed;
        std::fs::write(&path, block("NATS USER JWT", &jwt) + &block("USER NKEY SEED", seed)).unwrap();
    };
    write(&other, 0);
    expect_startup_failure(&nats.url(), &[("AEP_CLUSTER_CREDS", &path)], 1, "check the credentials");
    write(&user, std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 6);
    let relay = start_clustered_relay(&nats.url(), &[("AEP_CLUSTER_CREDS", &path), ("AEP_LOG", "trace")]);
    let sent = events("s", 0..2);
    relay.post_event(&crate::large_events("s", 0..1, 100_000)[0]).expect_error(413, "payload-too-large");
    wait_until("the credentials expire", || relay.stderr().contains("authorization violation"));
    write(&user, 0);
    wait_until("the relay logs in again", || is_ready(&relay));
    relay.publish(&sent);
    assert_eq!(replay_events_and_notices(&relay, "all"), sent);
    assert!(!relay.stderr().contains(&user.seed));
}

#[test]
#[ignore = "needs nats-server"]
fn file_with_only_a_seed_logs_in_as_an_nkey_user() {
    let user = NatsKey::new(b'U');
    let config = format!("{JETSTREAM}\nauthorization {{ users: [{{ nkey: {} }}] }}", user.public);
    let nats = Nats::start_with(ServerSandbox::new(), &config);
    let path = nats.site.directory.join("user.nk");
    std::fs::write(&path, &user.seed).unwrap();
    start_clustered_relay(&nats.url(), &[("AEP_CLUSTER_CREDS", path.to_str().unwrap())]).publish(&events("s", 0..1));
}

#[test]
#[ignore = "needs nats-server"]
fn renewed_password_file_is_used_on_reconnect_and_does_not_block_a_reload() {
    let config = |password| format!("{JETSTREAM}\nauthorization {{ user: relay, password: {password} }}");
    let nats = Nats::start_with(ServerSandbox::new(), &config("hunter1"));
    let path = nats.site.directory.join("password");
    std::fs::write(&path, "hunter1\n").unwrap();
    let login = [("AEP_CLUSTER_USER", "relay"), ("AEP_CLUSTER_PASSWORD_FILE", path.to_str().unwrap())];
    let relay = start_clustered_relay(&nats.url(), &login);
    nats.site.write_nats_config(&config("hunter2"));
    nats.signal("HUP");
    wait_until("the old password is refused", || relay.stderr().contains("authorization violation"));
    std::fs::write(&path, "hunter2\n").unwrap();
    relay.publish(&events("s", 0..1));
    relay.signal("HUP");
    wait_until("the reload succeeds", || relay.stderr().contains("configuration reloaded"));
}
