//! `aep-relay notify --proxy`.

use std::sync::mpsc;

use super::*;
use crate::support::proxy::{DistantLink, Proxy, read_http_head};

/// Starts `notify`, and publishes an event for it to forward.
fn forward_one_event(relay: &Relay, to: &str, configure: impl FnOnce(&mut Command) -> &mut Command) -> RunningCommand {
    let mut command = client_command(relay.address(), None, &["notify", "--format=json", "--filter={}", "--to", to]);
    configure(command.env("AEP_NOTIFY_SECRET", "A".repeat(32)));

    let notify = RunningCommand::start(command);
    notify.wait_for_stderr_text("watching the relay");
    relay.publish(&numbered_events("s", 0..1));
    notify
}

#[track_caller]
fn expect_notice_without_credentials(command: &RunningCommand, text: &str) {
    command.wait_for_stderr_text(text);

    let log = command.notices.lock().unwrap().concat();
    assert!(!log.contains("alice") && !log.contains("walnut"), "{log}");
}

#[test]
#[ignore = "needs other programs"]
fn notify_tunnels_tls_to_its_destination_and_reaches_the_relay_directly() {
    // A second relay serves as the webhook.
    let webhook = Relay::start(|options| _ = options.tls(Certificate::shared_for_all_tests()));
    let mut delivered = Sse::open(&webhook, "/stream");
    let address = webhook.address();
    let (sender, tunnels) = mpsc::channel();
    let proxy = Proxy::with_handler(move |mut client| {
        sender.send(read_http_head(&mut client.reader)?).unwrap();
        let (to_server, mut to_client) = client.connect_pipes_to_server(address)?;
        to_client.writer.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
        thread::spawn(move || to_server.forward());
        to_client.forward()
    });

    let file = scratch_path("proxy-url");
    fs::write(&file, format!("http://alice:p%40ss@{}\n", proxy.address)).unwrap();
    let host = format!("localhost:{}", free_address().port());
    let relay = Relay::start_default();
    let _notify = forward_one_event(&relay, &format!("https://{host}/events"), |command| {
        command.arg("--proxy-file").arg(&file).env("SSL_CERT_FILE", Certificate::ca_path())
    });

    assert!(delivered.next_event().contains(r#""session":"s""#));
    let head = tunnels.recv().unwrap();
    assert!(head.starts_with(&format!("CONNECT {host} ")) && head.contains("Basic YWxpY2U6cEBzcw=="), "{head}");
}

#[test]
fn a_refusal_by_the_proxy_is_explained() {
    for (status, advice) in [
        (407, "user name and password"),
        (403, "allows CONNECT"),
        (429, "allows CONNECT"),
        (502, "can reach"),
        (504, "can reach"),
    ] {
        let proxy = Proxy::with_handler(move |mut client| {
            read_http_head(&mut client.reader)?;
            client.respond_and_close(&format!("HTTP/1.1 {status} Not for alice\r\n\r\n"))
        });
        let flag = format!("--proxy=http://alice:walnut@{}", proxy.address);

        let relay = Relay::start_default();
        let notify = forward_one_event(&relay, &format!("https://{}/", free_address()), |command| command.arg(flag));
        expect_notice_without_credentials(&notify, advice);
        expect_notice_without_credentials(&notify, &format!("the proxy answered with status {status}"));
    }
}

#[test]
fn a_failed_connection_says_that_https_proxy_is_ignored() {
    let proxy = DistantLink::to(free_address(), 0);
    let variable = format!("http://alice:walnut@{}", proxy.address);
    let closed = format!("https://{}", free_address());

    let relay = Relay::start_default();
    let notify = forward_one_event(&relay, &closed, |command| command.env("HTTPS_PROXY", &variable));
    expect_notice_without_credentials(&notify, "HTTPS_PROXY is ignored; to use a proxy, pass --proxy");

    let mut roster = client_command(relay.address(), None, &["roster", "--url", &closed]);
    roster.env("https_proxy", &variable);
    expect_notice_without_credentials(&RunningCommand::start(roster), "HTTPS_PROXY is ignored");
    assert_eq!(proxy.connections(), 0);
}

#[test]
fn an_invalid_proxy_is_refused_without_quoting_it() {
    let address = free_address();
    let to = format!("--to=http://{address}/topic");

    for start in ["socks5://alice:walnut", "http://alice:walnut tree", "http://alice:1/walnut", "http://alice:1#walnut"]
    {
        let flag = format!("--proxy={start}@{address}");
        let mut notify = RunningCommand::start(client_command(address, None, &["notify", "--format=ntfy", &to, &flag]));

        assert_eq!(notify.wait_for_exit_code(), Some(2), "{start}");
        expect_notice_without_credentials(&notify, "the proxy is not a valid URL");
    }
}

#[test]
fn a_proxy_or_destination_whose_port_does_not_fit_16_bits_is_refused() {
    let address = free_address();
    let to = format!("--to=http://{address}/topic");

    for port in ["80800", "65536", "80a"] {
        let proxy = format!("--proxy=http://alice:walnut@127.0.0.1:{port}");
        let wrong_to = format!("--to=http://alice:walnut@127.0.0.1:{port}/topic");

        for (flags, message) in [([&to, &proxy].as_slice(), "up to 65535"), (&[&wrong_to], "not a valid URL")] {
            let mut command = client_command(address, None, &["notify", "--format=ntfy"]);
            command.args(flags);

            let mut notify = RunningCommand::start(command);
            assert_eq!(notify.wait_for_exit_code(), Some(2), "{flags:?}");
            expect_notice_without_credentials(&notify, message);
        }
    }
}
