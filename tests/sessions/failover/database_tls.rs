//! A PostgreSQL server on another machine must prove its identity, unless the URL's `sslmode` says otherwise.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Output;

use super::{await_active, await_log, is_active, start_active_relay, start_relay};
use crate::support::postgres::{Postgres, app_role_url};
use crate::support::{Http, Options, request_bytes, require, wait_until};

/// Makes `db.test` and `misnamed.test` lead to loopback, for one process.
fn resolve_test_names(options: &mut Options, postgres: &Postgres) {
    require::program_path("unshare");
    let hosts = postgres.files.file_path("hosts");
    fs::write(&hosts, "127.0.0.1 db.test misnamed.test\n").unwrap();
    options.env("HOSTS", hosts).run_shell_before_start(
        r#"exec unshare --mount sh -c 'mount --bind "$HOSTS" /etc/hosts && exec "$0" "$@"' "$0" "$@""#,
    );
}

fn remote_url(ports: &[u16], rest: &str) -> String {
    app_role_url(ports, rest).replace("127.0.0.1", "db.test")
}

fn run_to_exit(options: &Options, arguments: &[&str]) -> Output {
    let mut child = options.build_command().args(arguments).spawn().unwrap();
    wait_until("the command exits", || child.try_wait().unwrap().is_some());
    child.wait_with_output().unwrap()
}

/// Expects the start, `check-config` and the commands to refuse `url`, for sessions and for accounts.
#[track_caller]
fn expect_untrusted(postgres: &Postgres, url: &str, cause: &str) {
    for (feature, variable, command) in [
        ("AEP_SESSIONS", "AEP_SESSION_DATABASE_URL", ["dlq", "list"]),
        ("AEP_DEVICES", "AEP_DATABASE_URL", ["account", "list"]),
    ] {
        let mut options = Options::default();
        resolve_test_names(options.env(feature, "on").env(variable, url), postgres);
        for (arguments, status) in [(&[][..], 2), (&["check-config"], 2), (&["migrate"], 1), (&command, 1)] {
            let output = run_to_exit(&options, arguments);
            let error = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(status), "{variable}={url} {arguments:?}: {error}");
            assert!([cause, "sslrootcert", "sslmode=prefer"].iter().all(|part| error.contains(part)), "{error}");
            assert!(!error.contains("p@ss") && !error.contains("p%40ss"), "{error}");
        }
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_remote_server_without_tls_or_a_trusted_certificate_is_refused_until_the_url_has_a_remedy() {
    let postgres = Postgres::start();
    let url = |rest: &str| remote_url(&[postgres.port], rest);
    let ca = postgres.files.file_path("ca.crt");
    let trusting = url(&format!("secure?sslrootcert={ca}"));
    let expect_active = |url: &str| {
        let mut server = start_active_relay(url, |options| resolve_test_names(options, &postgres));
        assert!(server.terminate().success());
    };

    expect_untrusted(&postgres, &url("secure"), "UnknownIssuer");
    expect_untrusted(&postgres, &url("secure?sslmode=verify-full"), "UnknownIssuer");
    expect_untrusted(&postgres, &trusting.replace("db.test", "misnamed.test"), "not valid for name");
    let down = crate::support::port::free_port();
    expect_untrusted(&postgres, &remote_url(&[down, postgres.port], "secure"), "UnknownIssuer");
    expect_active(&trusting);
    expect_active(&url("secure?sslmode=prefer"));
    expect_active(&app_role_url(&[postgres.port], "secure"));

    postgres.run_as_superuser("postgres", "ALTER SYSTEM SET ssl = off");
    postgres.run_pg_ctl("restart -D primary");
    expect_untrusted(&postgres, &url("plain"), "does not support TLS");
    expect_active(&url("plain?sslmode=prefer"));
    expect_active(&app_role_url(&[postgres.port], "plain"));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn an_unreachable_remote_server_makes_a_standby_that_verifies_it_later() {
    let postgres = Postgres::start();
    let [ca, other, roots] = ["ca.crt", "other.crt", "roots"].map(|name| postgres.files.file_path(name));
    fs::write(&roots, "").unwrap();
    postgres.run_pg_ctl("stop -D primary");
    let server = start_relay(&remote_url(&[postgres.port], "secure"), |options| {
        options.env("AEP_ADMIN", 0).env("AEP_ADMIN_HOSTS", "relay.internal");
        // These variables replace the system's CAs.
        resolve_test_names(options.env("SSL_CERT_FILE", &roots).env("SSL_CERT_DIR", ""), &postgres);
    });
    let readiness = || {
        let mut http = Http::connect_to(server.admin_address());
        http.send(request_bytes("GET", "/readyz", &[], b""));
        http.read_response().status
    };
    await_log(&server, "cannot take or renew the lease");
    assert_eq!(readiness(), 200);

    fs::copy(other, &roots).unwrap();
    postgres.run_pg_ctl(&format!("start -D primary -o -p{}", postgres.port));
    await_log(&server, "sslmode=prefer");
    wait_until("the relay is not ready", || readiness() == 503);
    assert!(!is_active(&server));
    fs::copy(ca, &roots).unwrap();
    await_active(&server);
    assert_eq!(readiness(), 200);
}

#[test]
fn a_connection_that_ends_during_the_handshake_counts_as_unreachable() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = app_role_url(&[listener.local_addr().unwrap().port()], "secure?sslmode=verify-full");
    let mut options = Options::default();
    options.env("AEP_SESSIONS", "on").env("AEP_SESSION_DATABASE_URL", url);
    let child = options.build_command().arg("check-config").spawn().unwrap();

    let (mut connection, _) = listener.accept().unwrap();
    connection.read_exact(&mut [0; 8]).unwrap();
    connection.write_all(b"S").unwrap();
    drop((connection, listener));
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("cannot reach the database"), "{output:?}");
}
