//! A stub push server that validates and records requests, and sends scripted replies.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use crossbeam_channel::{Receiver, Sender, unbounded};
use serde_json::Value;

pub(super) enum Reply {
    Status(u16),
    /// Closes the connection.
    Close,
    Nothing,
    /// Sends an incomplete response.
    Half,
}

pub(super) struct StubPushServer {
    pub(super) url: String,
    requests: Receiver<Value>,
}

impl StubPushServer {
    /// Starts a server that sends `replies`, and then status 200.
    pub(super) fn new(replies: impl IntoIterator<Item = Reply>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (sender, requests) = unbounded();
        let replies: Vec<Reply> = replies.into_iter().collect();
        let replies = Arc::new(Mutex::new(replies.into_iter()));
        std::thread::spawn(move || {
            // A thread's result keeps an unanswered connection open.
            let threads = listener.incoming().map(|socket| {
                let replies = Arc::clone(&replies);
                let sender = sender.clone();
                std::thread::spawn(move || serve(socket.unwrap(), &replies, &sender))
            });
            threads.collect::<Vec<_>>()
        });
        Self { url, requests }
    }

    /// Waits for the next request.
    pub(super) fn next_request(&self) -> Value {
        self.requests.recv().unwrap()
    }

    /// Waits for the next request and returns its title.
    pub(super) fn next_title(&self) -> String {
        request_title(&self.next_request())
    }

    /// Returns the titles of the unread requests.
    pub(super) fn unread_titles(&self) -> Vec<String> {
        self.requests.try_iter().map(|request| request_title(&request)).collect()
    }
}

fn request_title(request: &Value) -> String {
    request["notifications"][0]["title"].as_str().unwrap_or("silent").to_owned()
}

/// Serves a connection. Returns the socket if it must stay open without a full response.
fn serve(
    socket: TcpStream,
    replies: &Mutex<impl Iterator<Item = Reply>>,
    requests: &Sender<Value>,
) -> Option<TcpStream> {
    let mut reader = BufReader::new(socket);
    while let Some(request) = read_request(&mut reader) {
        let reply = replies.lock().unwrap().next().unwrap_or(Reply::Status(200));
        // The test may be over.
        let _sent = requests.send(request);

        let socket = reader.get_mut();
        match reply {
            Reply::Status(status) => {
                let body = r#"{"counts":1,"logs":[],"success":"ok"}"#;
                // The client may have timed out.
                let _sent = write!(socket, "HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            }
            Reply::Close => return None,
            Reply::Nothing => return Some(reader.into_inner()),
            Reply::Half => {
                let _sent = write!(socket, "HTTP/1.1 200");
                return Some(reader.into_inner());
            }
        }
    }
    None
}

/// Reads and validates a request. Returns `None` if the connection ends.
fn read_request(reader: &mut BufReader<TcpStream>) -> Option<Value> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head).ok()? == 0 {
            return None;
        }
    }
    let head = head.to_ascii_lowercase();
    assert!(head.starts_with("post /api/push http/1.1\r\n"), "{head}");
    assert!(head.contains("\r\ncontent-type: application/json\r\n"), "{head}");
    let (_, length) = head.split_once("\r\ncontent-length: ").unwrap();
    let mut body = vec![0; length.split_once("\r\n").unwrap().0.parse().unwrap()];
    reader.read_exact(&mut body).ok()?;
    let request: Value = serde_json::from_slice(&body).unwrap();
    for notification in request["notifications"].as_array().unwrap() {
        assert!(matches!(notification["platform"].as_u64(), Some(1 | 2)), "{notification}");
        assert!(notification["tokens"].as_array().unwrap().iter().all(Value::is_string), "{notification}");
        assert!(notification["data"].as_object().unwrap().values().all(Value::is_string), "{notification}");
    }
    Some(request)
}
