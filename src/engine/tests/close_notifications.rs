//! When the engine calls `on_closing` and `on_gone`, and in which order.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::engine::Outcome;
use crate::engine::tests::demo_service::{CloseNotification, CloseStage, Settings};
use crate::engine::tests::harness::{Server, start_demo_server_with, wait_until};
use crate::limits::{CLOSE_TIME, Limits};

type Log = Arc<Mutex<Vec<CloseNotification>>>;

fn start_with_close_log(cores: usize, change: impl FnOnce(&mut Limits, &mut Settings)) -> (Server, Log) {
    let mut log = Log::default();
    let server = start_demo_server_with(cores, |limits, settings| {
        change(limits, settings);
        log = Arc::clone(&settings.close_notifications);
    });
    (server, log)
}

fn logged_close_stages(log: &Log) -> Vec<CloseStage> {
    log.lock().unwrap().iter().map(|notification| notification.end).collect()
}

#[test]
fn close_frame_is_reported_to_the_service_at_once_even_if_the_socket_is_full() {
    let (server, log) = start_with_close_log(1, |limits, _| {
        limits.write_queue_bytes_max = 1 << 30;
        limits.backlog_bytes_max = 1 << 30;
        limits.delivery_bytes_max = 256 << 10;
    });
    let mut stalled = server.open_websocket();
    let mut publisher = server.connect();
    let filler = "x".repeat(100_000);
    while server.metrics.sum(|core| core.backlog_bytes.value()) < 1 << 20 {
        publisher.publish(&filler);
    }
    assert_eq!(logged_close_stages(&log), []);
    stalled.send_frame(0x88, b"\x03\xe8");
    wait_until("the peer is given up", || log.lock().unwrap().len() == 2);
    let log = log.lock().unwrap().clone();
    let [closing, gone] = log.as_slice() else { panic!("{log:?}") };
    assert_eq!((closing.end, gone.end), (CloseStage::Closing, CloseStage::Gone));
    // The close timeout starts in the iteration that read the close frame.
    assert!(closing.at.after(CLOSE_TIME).is_due(gone.at), "{log:?}");
}

#[test]
fn rejected_body_is_reported_to_the_service_before_the_response_is_sent() {
    let (server, log) = start_with_close_log(1, |limits, settings| {
        settings.body_bytes_max = 1000;
        limits.body_time = Duration::from_millis(200);
    });
    let head = "POST /echo HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n";
    for (body, status) in [(format!("7d0\r\n{}", "x".repeat(1001)), 413), ("5\r\nhe".to_owned(), 408)] {
        let mut client = server.connect();
        client.send(head);
        client.send(body);
        assert_eq!(client.read_response().0, status);
        assert_eq!(logged_close_stages(&log).first(), Some(&CloseStage::Closing), "{status}");
        drop(client);
        wait_until("the connection is over", || logged_close_stages(&log).len() == 2);
        assert_eq!(logged_close_stages(&log), [CloseStage::Closing, CloseStage::Gone], "{status}");
        log.lock().unwrap().clear();
    }
}

#[test]
fn service_gets_on_closing_and_on_gone_once_per_connection_not_per_request() {
    for cores in [1, 2, 4] {
        let (mut server, log) = start_with_close_log(cores, |_, settings| settings.body_bytes_max = 1000);
        let mut kept = server.connect();
        for _ in 0..3 {
            kept.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\n");
            assert_eq!(kept.read_response().0, 200);
        }
        assert_eq!(logged_close_stages(&log), [], "a connection that is kept has no end");
        let silent = server.connect();
        let mut once = server.connect();
        once.send("GET /now HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        assert_eq!(once.read_response().0, 200);
        let mut invalid = server.open_websocket();
        invalid.send_frame(0x83, b"x");
        assert_eq!(invalid.read_frame().0, 0x88);
        let mut asking = server.open_websocket();
        asking.send_frame(0x81, b"close");
        assert_eq!(asking.read_frame().0, 0x88);
        let leaving = [server.open_event_stream(), server.open_websocket()];
        drop(leaving);
        let mut staying = [server.open_event_stream(), server.open_websocket()];
        server.request_stop();
        for client in &mut staying {
            assert!(!client.read_to_end().is_empty(), "said goodbye to");
        }
        drop((kept, silent, once, invalid, asking, staying));
        assert_eq!(server.wait_for_exit(), Outcome::Drained);
        let mut by_connection: HashMap<_, Vec<CloseStage>> = HashMap::new();
        for notification in log.lock().unwrap().iter() {
            by_connection.entry((notification.core, notification.conn)).or_default().push(notification.end);
        }
        assert_eq!(by_connection.len(), 8, "{cores} cores");
        assert!(
            by_connection.values().all(|ends| *ends == [CloseStage::Closing, CloseStage::Gone]),
            "{by_connection:?}"
        );
    }
}
