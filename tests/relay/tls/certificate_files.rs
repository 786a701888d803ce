//! Certificate and key files as other tools write them, and their renewal without a signal.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::SystemTime;

use super::{connect_with_handshake, start_tls_relay_with_certificate};
use crate::support::*;

/// A directory with `key` and `cert`, which was issued by the intermediate CA `middle`.
struct CertificateChain(PathBuf);

impl CertificateChain {
    fn new(name: &str) -> Self {
        let chain = Self(Certificate::ca_path().with_file_name(name));
        fs::create_dir(&chain.0).unwrap();
        chain.run_shell(&format!(
            "openssl req -x509 -newkey {0} -nodes -subj /CN=middle -CA ../ca.pem -CAkey ../ca.key -days 5 \
             -keyout middle.key -out middle
             openssl req -newkey {0} -nodes -subj /CN=relay -keyout key -out request
             openssl x509 -req -in request -CA middle -CAkey middle.key -days 9 -extfile ../extensions -out cert",
            Certificate::P256
        ));
        chain
    }

    #[track_caller]
    fn run_shell(&self, script: &str) {
        let output = Command::new("sh").args(["-ec", script]).current_dir(&self.0).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }

    fn certificate_and_key(&self, cert: &str, key: &str) -> Certificate {
        Certificate { cert: self.0.join(cert), key: self.0.join(key) }
    }

    fn run_check_config(&self, cert: &str, key: &str) -> Output {
        Options::default()
            .tls(&self.certificate_and_key(cert, key))
            .build_command()
            .arg("check-config")
            .output()
            .unwrap()
    }
}

fn days_until_expiry(relay: &Relay) -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    (relay.metric_sum("tls_certificate_expiry_seconds", "") - now).div_ceil(86_400)
}

#[test]
#[ignore = "needs other programs"]
fn concatenated_pem_serves_the_whole_chain_and_a_truncated_one_is_rejected() {
    let chain = CertificateChain::new("joined");
    let [cert, middle, key] = ["cert", "middle", "key"].map(|name| fs::read_to_string(chain.0.join(name)).unwrap());
    let utf16 = |text: String| text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let with_marks = format!("\u{feff}{cert}\u{feff}{middle}\u{feff}{key}");
    for joined in [
        [cert.trim(), middle.trim(), key.trim()].concat().into_bytes(),
        with_marks.clone().into_bytes(),
        utf16(with_marks.replace('\n', "\r\n")),
        format!("{key}{cert}{middle}").replace('\n', "\n    ").into_bytes(),
        [cert.as_bytes(), b"subject=M\xfcller\n", middle.as_bytes(), key.as_bytes()].concat(),
    ] {
        fs::write(chain.0.join("all"), joined).unwrap();
        let relay = start_tls_relay_with_certificate(&chain.certificate_and_key("all", "all"), &[]);
        assert_eq!(connect_with_handshake(&relay).conn.peer_certificates().unwrap().len(), 2);
        assert_eq!(days_until_expiry(&relay), 5, "the intermediate expires first");
        assert_eq!(relay.metric_sum("tls_certificate_lifetime_seconds", "") / 86_400, 5);
    }
    for first in [&*cert, cert.trim()] {
        for cut in [3, 10, 11, 20, 200, middle.len() - 8, middle.len() - 2] {
            fs::write(chain.0.join("cut"), [first, &middle[..cut]].concat()).unwrap();
            let output = chain.run_check_config("cut", "key");
            assert!(String::from_utf8_lossy(&output.stderr).contains("truncated"), "{cut}: {output:?}");
        }
    }
}

#[test]
#[ignore = "needs other programs"]
fn non_pem_files_are_accepted_or_the_error_gives_a_working_conversion_command() {
    let chain = CertificateChain::new("formats");
    chain.run_shell(
        "openssl x509 -in cert -outform DER -out cert.der
         openssl pkcs8 -topk8 -nocrypt -in key -outform DER -out pkcs8.der
         openssl ec -in key -outform DER -out sec1.der
         (openssl ecparam -name prime256v1; openssl ec -in key) >with-parameters",
    );
    for key in ["pkcs8.der", "sec1.der", "with-parameters"] {
        assert!(chain.run_check_config("cert.der", key).status.success(), "{key}");
    }
    for (make, is_key, cause, converted) in [
        ("openssl pkcs12 -export -in cert -inkey key -passout pass:", false, "PKCS #12", ""),
        ("openssl pkcs12 -export -in cert -inkey key -passout pass:", true, "PKCS #12", ""),
        ("openssl crl2pkcs7 -nocrl -certfile cert", false, "PKCS #7", "cert.pem"),
        ("openssl crl2pkcs7 -nocrl -certfile cert -outform DER", false, "PKCS #7", "cert.pem"),
        ("openssl x509 -in cert -trustout -addtrust serverAuth", false, "TRUSTED CERTIFICATE", "cert.pem"),
        ("openssl ec -in key -no_public", true, "public half", "key.pem"),
        ("openssl ec -in key -param_enc explicit", true, "explicit curve", "key.pem"),
        ("openssl pkcs8 -topk8 -in key -outform DER -passout pass:x", true, "passphrase", ""),
        ("openssl genpkey -algorithm ed448", true, "Ed448", ""),
        ("base64 key", true, "base64 -d", ""),
        ("awk '{printf \"%s\\\\n\", $0}' key", true, "in place of line breaks", ""),
        ("cat request", false, "signing request", ""),
        ("cat middle cert", false, "wrong order", ""),
        ("head -c 99 cert.der", false, "PEM or DER", ""),
    ] {
        chain.run_shell(&format!("({make}) >FILE"));
        let check =
            |file| if is_key { chain.run_check_config("cert", file) } else { chain.run_check_config(file, "key") };
        let error = String::from_utf8(check("FILE").stderr).unwrap();
        assert!(error.contains(cause), "{make}: {error}");
        if !converted.is_empty() {
            chain.run_shell(error.split('`').nth(1).unwrap());
            assert!(check(converted).status.success(), "{error}");
        }
    }
}

#[test]
#[ignore = "needs other programs"]
fn reload_refuses_an_expired_intermediate_and_a_certificate_that_is_not_valid_yet() {
    let chain = CertificateChain::new("validity");
    chain.run_shell(
        "cat cert middle >served
         openssl req -new -key middle.key -subj /CN=middle |
           openssl x509 -req -CA ../ca.pem -CAkey ../ca.key -days 0 -out expired
         printf '[c]\\ndatabase=index\\nserial=serial\\npolicy=p\\n[p]\\ncommonName=supplied\\n' >conf; : >index
         openssl ca -batch -config conf -name c -rand_serial -md sha256 -outdir . -cert middle -keyfile middle.key \
           -startdate 20900101000000Z -enddate 20910101000000Z -extfile ../extensions -in request -out future",
    );
    let relay = start_tls_relay_with_certificate(&chain.certificate_and_key("served", "key"), &[]);
    for (files, cause) in [("cert expired", "chain certificate 2 in"), ("future middle", "not valid before 2090")] {
        chain.run_shell(&format!("cat {files} >served"));
        relay.signal("HUP");
        wait_until(cause, || relay.stderr().lines().any(|line| line.contains("not reloaded") && line.contains(cause)));
        assert_eq!(days_until_expiry(&relay), 5);
    }
}

#[cfg(feature = "client")]
#[test]
#[ignore = "needs other programs"]
fn the_error_for_a_plain_self_signed_certificate_gives_the_cause_and_a_working_command() {
    let chain = CertificateChain::new("self-signed");
    // Without `CA:FALSE`, OpenSSL marks a self-signed certificate as a CA, and the commands refuse it as a server's.
    chain.run_shell("cp key key.pem; openssl req -x509 -key key.pem -out cert.pem -subj /CN=localhost");
    let check = || {
        let files = chain.certificate_and_key("cert.pem", "key.pem");
        let relay = start_tls_relay_with_certificate(&files, &[]);
        let url = format!("https://{}", relay.address());
        Options::default().build_command().args(["check", "--url", &url, "--tls-ca"]).arg(files.cert).output().unwrap()
    };
    let refused = check();
    let error = String::from_utf8([refused.stdout, refused.stderr].concat()).unwrap();
    assert!(error.contains("marked as a CA"), "{error}");
    chain.run_shell(error.split('`').find(|part| part.contains("CA:FALSE")).unwrap());
    assert!(check().status.success());
}

/// Publishes a new version of a secret volume, as the kubelet does.
fn update_kubernetes_secret_volume(volume: &Path, version: &str, certificate: &Certificate, token: &str) {
    fs::create_dir_all(volume.join(version)).unwrap();
    fs::copy(&certificate.cert, volume.join(version).join("tls.crt")).unwrap();
    fs::copy(&certificate.key, volume.join(version).join("tls.key")).unwrap();
    fs::write(volume.join(version).join("token"), token).unwrap();
    symlink(version, volume.join("..data_tmp")).unwrap();
    fs::rename(volume.join("..data_tmp"), volume.join("..data")).unwrap();
}

#[test]
#[ignore = "needs other programs"]
fn renewed_files_apply_without_a_signal_but_half_written_ones_and_config_edits_do_not() {
    let volume = Certificate::ca_path().with_file_name("volume");
    let [first, second] = [2, 20].map(|days| Certificate::issue(Certificate::P256, days));
    update_kubernetes_secret_volume(&volume, "issued", &first, "first");
    let [cert, key, token] = ["tls.crt", "tls.key", "token"].map(|name| {
        symlink(format!("..data/{name}"), volume.join(name)).unwrap();
        volume.join(name)
    });
    let config = volume.join("config.toml");
    let files = Certificate { cert, key };
    fs::write(&config, "").unwrap();
    let settings = [
        ("AEP_CONFIG", config.to_str().unwrap()),
        ("AEP_TOKEN_FILE", token.to_str().unwrap()),
        ("TEST_AEP_RENEWAL_POLL_MS", "300"),
    ];
    let relay = start_tls_relay_with_certificate(&files, &settings);
    let served = || connect_with_handshake(&relay).conn.peer_certificates().unwrap()[0].clone();
    let status =
        |token: &str| relay.request("GET", "/metrics", &[("Authorization", &format!("Bearer {token}"))], b"").status;
    let mut consumer = Sse::open_with(&relay, "/stream", &[("Authorization", "Bearer first")]);

    fs::write(&files.cert, &fs::read(&second.cert).unwrap()[..300]).unwrap();
    wait_until("the half-written file is refused", || relay.stderr().contains("truncated"));
    assert_eq!((served(), status("first")), (first.to_der(), 200));

    fs::write(&config, "metrics = false\nsessions = true\n").unwrap();
    update_kubernetes_secret_volume(&volume, "renewed", &second, "first");
    wait_until("the certificate is applied", || relay.stderr().contains("reloaded: tls-cert"));
    assert_eq!(served(), second.to_der());
    let sent = event("s", 1).build();
    let fields = [("Authorization", "Bearer first"), ("Content-Type", "application/json")];
    assert_eq!(relay.request("POST", "/events", &fields, sent.as_bytes()).status, 202);
    consumer.expect_events(&[sent]);

    update_kubernetes_secret_volume(&volume, "rotated", &second, "second");
    wait_until("the token is replaced", || (status("first"), status("second")) == (401, 200));
    assert_eq!(consumer.remaining_messages(), [Message::Comment("token-revoked".into())]);
}
