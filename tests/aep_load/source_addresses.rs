//! `--source`: connections start from the given addresses in rotation.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, channel};

use crate::support::Relay;
use crate::support::proxy::Proxy;
use crate::{aep_load_command, run_and_parse_report};

/// Starts a proxy to `relay`. Returns its address, and a channel that gets each client's IP address.
fn start_proxy_recording_client_ips(relay: SocketAddr) -> (SocketAddr, Receiver<String>) {
    let (record, clients) = channel();
    let proxy = Proxy::with_handler(move |client| {
        record.send(client.address.ip().to_string()).unwrap();
        client.forward_to_server(relay, b"")
    });
    (proxy.keep_running_until_exit(), clients)
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs a kernel feature")]
fn connections_are_spread_evenly_over_the_source_addresses() {
    let relay = Relay::start_default();
    let (proxy, clients) = start_proxy_recording_client_ips(relay.address());
    let arguments = "fanout --consumers 30 --binding mix --publishers 3 --events 6 \
                     --source 127.0.0.2,127.0.0.3 --source 127.0.0.4";
    let (status, report, stderr) =
        run_and_parse_report(&mut aep_load_command(&arguments.split(' ').collect::<Vec<_>>(), proxy, "aep"));
    assert_eq!((status, &report["figures"]["delivered"]), (Some(0), &180.into()), "{stderr}{report:#}");
    let mut counts = BTreeMap::<String, u32>::new();
    clients.try_iter().for_each(|client| *counts.entry(client).or_default() += 1);
    assert_eq!(counts.keys().collect::<Vec<_>>(), ["127.0.0.2", "127.0.0.3", "127.0.0.4"]);
    let least = counts.values().min().unwrap();
    let most = counts.values().max().unwrap();
    assert!(*least >= 11 && most - least <= 1, "{counts:?}");
}

#[test]
fn an_unusable_source_address_is_reported_before_the_run() {
    let relay = Relay::start_default();
    // 192.0.2.1 is reserved for documentation, so binding to it fails and nothing is sent.
    for (source, error) in [
        ("127.0.0.1,192.0.2.1", "--source 192.0.2.1: cannot bind to this address"),
        ("::1", "use addresses of the same IP version"),
        ("localhost", "invalid IP address"),
    ] {
        let (status, _, stderr) =
            run_and_parse_report(&mut aep_load_command(&["ingest", "--source", source], relay.address(), "aep"));
        assert_eq!(status, Some(2), "{source}: {stderr}");
        assert!(stderr.contains(error), "{source}: {stderr}");
    }
}
