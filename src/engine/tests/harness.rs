//! An engine on a free port, and blocking clients that write literal bytes.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::base::listen_address::ListenAddress;
pub(crate) use crate::engine::Outcome;
use crate::engine::service::{CoreId, Mail, Service};
use crate::engine::tests::demo_service::{DemoService, Settings};
pub(crate) use crate::engine::tests::wait::wait_until;
use crate::engine::{BoundEngine, Engine, EngineConfig, Port};
use crate::limits::Limits;
use crate::ops::metrics::{CoreMetrics, Metrics};

/// The timeout for every wait. It is generous, because the machine may be busy.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Server {
    engine: Option<Engine>,
    pub(crate) address: SocketAddr,
    pub(crate) metrics: Metrics,
    disconnects: Arc<AtomicUsize>,
}

pub(crate) fn start_demo_server(cores: usize) -> Server {
    start_demo_server_with(cores, |_, _| {})
}

pub(crate) fn start_demo_server_with(cores: usize, change: impl FnOnce(&mut Limits, &mut Settings)) -> Server {
    let mut limits = Limits::default();
    let mut settings = Settings::default();
    change(&mut limits, &mut settings);
    settings.rules.queue_bytes_max = settings.rules.queue_bytes_max.min(limits.write_queue_bytes_max);
    let disconnects = settings.disconnects.clone();
    let server = start_with_service(cores, limits, &Metrics::new(cores), |_| DemoService::new(settings.clone()));
    server.with_disconnect_counter(disconnects)
}

/// Starts an engine, and calls `service` to create each core's service.
pub(crate) fn start_with_service<S: Service + Send + 'static>(
    cores: usize,
    limits: Limits,
    metrics: &Metrics,
    service: impl FnMut(CoreId) -> S,
) -> Server {
    start_bound_engine(bind_engine(cores, limits, metrics), metrics, service)
}

/// Binds an engine to a free port without starting it.
pub(crate) fn bind_engine<M: Mail>(cores: usize, limits: Limits, metrics: &Metrics) -> BoundEngine<M> {
    Engine::bind(
        EngineConfig { port: Port::At(SocketAddr::from(([127, 0, 0, 1], 0)).into()), cores, limits, is_watched: false },
        metrics,
    )
    .unwrap()
}

pub(crate) fn tcp_address(address: &ListenAddress) -> SocketAddr {
    let ListenAddress::Inet(address) = address else { panic!("{address} is no port") };
    *address
}

/// Starts the engine. It uses io_uring where that is available, unless `TEST_IO_URING` is `off`.
pub(crate) fn start_bound_engine<S: Service + Send + 'static>(
    mut bound: BoundEngine<S::Mail>,
    metrics: &Metrics,
    service: impl FnMut(CoreId) -> S,
) -> Server {
    // Closing a ring interrupts the thread that created it, which would fail a test's blocking read with EINTR.
    if let Ok("on") | Err(_) = std::env::var("TEST_IO_URING").as_deref()
        && let Err(error) = std::thread::scope(|scope| scope.spawn(|| bound.use_io_uring()).join().unwrap())
    {
        assert!(std::env::var_os("TEST_IO_URING").is_none(), "TEST_IO_URING is on, but: {error}");
    }
    let engine = bound.start(service).unwrap();
    let address = tcp_address(engine.address());
    Server { address, engine: Some(engine), metrics: metrics.clone(), disconnects: Arc::default() }
}

impl Server {
    fn with_disconnect_counter(mut self, disconnects: Arc<AtomicUsize>) -> Self {
        self.disconnects = disconnects;
        self
    }

    pub(crate) fn connect(&self) -> Client {
        Client::connect(self.address)
    }

    pub(crate) fn open_event_stream(&self) -> Client {
        let mut client = self.connect();
        client.send("GET /stream HTTP/1.1\r\nHost: x\r\n\r\n");
        client.read_until_inclusive("\r\n\r\n");
        client.read_until_inclusive(": open\n\n\r\n");
        client
    }

    pub(crate) fn open_websocket(&self) -> Client {
        let mut client = self.connect();
        client.send(
            "GET /socket HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n",
        );
        let head = client.read_until_inclusive("\r\n\r\n");
        assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
        client
    }

    pub(crate) fn publish(&self, event: &str) {
        let mut client = self.connect();
        client.publish(event);
    }

    pub(crate) fn release_held_ingest_mail(&self) {
        let mut client = self.connect();
        client.send("GET /take HTTP/1.1\r\nHost: x\r\n\r\n");
        assert_eq!(client.read_response().0, 200);
    }

    /// Returns the number of slow consumers that the service has started to disconnect.
    pub(crate) fn disconnect_count(&self) -> usize {
        self.disconnects.load(Ordering::Relaxed)
    }

    /// Returns the total of all cores' event loop iterations, including those in progress.
    pub(crate) fn iteration_count(&self) -> u64 {
        self.metrics.sum(|core| core.iterations.value())
    }

    pub(crate) fn request_stop(&self) {
        self.engine.as_ref().unwrap().handle().stop();
    }

    pub(crate) fn wait_for_exit(&mut self) -> Outcome {
        self.engine.take().unwrap().join()
    }

    /// Waits until a metric's sum over all cores satisfies `wanted`.
    pub(crate) fn wait_until_metric(
        &self,
        what: &str,
        value: impl Fn(&CoreMetrics) -> u64,
        wanted: impl Fn(u64) -> bool,
    ) {
        wait_until(what, || wanted(self.metrics.sum(&value)));
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(engine) = self.engine.take() {
            engine.handle().stop();
            let _outcome = engine.join();
        }
    }
}

pub(crate) struct Client {
    pub(crate) stream: TcpStream,
    buffer: Vec<u8>,
}

impl Client {
    pub(crate) fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        Self { stream, buffer: Vec::new() }
    }

    pub(crate) fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).unwrap();
    }

    pub(crate) fn post(&mut self, path: &str, body: &str) {
        self.send(format!("POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
    }

    pub(crate) fn publish(&mut self, event: &str) {
        self.post("/publish", event);
        let (status, _) = self.read_response();
        assert_eq!(status, 202);
    }

    pub(crate) fn shutdown_write(&mut self) {
        self.stream.shutdown(Shutdown::Write).unwrap();
    }

    /// Reads once into the buffer. Returns false at EOF, and panics on a reset.
    fn fill_buffer(&mut self) -> bool {
        let mut bytes = [0; 64 << 10];
        let count = crate::engine::tests::wait::retry_on_interrupt(|| self.stream.read(&mut bytes)).unwrap();
        self.buffer.extend_from_slice(&bytes[..count]);
        count > 0
    }

    /// Returns whether data or EOF arrives within `time`.
    pub(crate) fn has_response_within(&self, time: Duration) -> bool {
        self.stream.set_read_timeout(Some(time)).unwrap();
        let answered = self.stream.peek(&mut [0]).is_ok();
        self.stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        answered
    }

    #[track_caller]
    pub(crate) fn read_until_inclusive(&mut self, text: &str) -> String {
        loop {
            if let Some(at) = memchr::memmem::find(&self.buffer, text.as_bytes()) {
                let rest = self.buffer.split_off(at + text.len());
                return String::from_utf8(std::mem::replace(&mut self.buffer, rest)).unwrap();
            }
            assert!(self.fill_buffer(), "ended before {text:?}; got {:?}", String::from_utf8_lossy(&self.buffer));
        }
    }

    #[track_caller]
    pub(crate) fn read_exactly(&mut self, count: usize) -> Vec<u8> {
        while self.buffer.len() < count {
            assert!(self.fill_buffer(), "ended after {} of {count} bytes", self.buffer.len());
        }
        let rest = self.buffer.split_off(count);
        std::mem::replace(&mut self.buffer, rest)
    }

    /// Reads a response, and returns its status and body.
    #[track_caller]
    pub(crate) fn read_response(&mut self) -> (u16, Vec<u8>) {
        let head = self.read_until_inclusive("\r\n\r\n");
        let status = head.strip_prefix("HTTP/1.1 ").unwrap()[..3].parse().unwrap();
        let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: "));
        (status, self.read_exactly(length.map_or(0, |length| length.parse().unwrap())))
    }

    #[track_caller]
    pub(crate) fn read_to_end(&mut self) -> Vec<u8> {
        while self.fill_buffer() {}
        std::mem::take(&mut self.buffer)
    }

    /// Reads the next HTTP chunk. Returns `None` for the terminating chunk.
    #[track_caller]
    pub(crate) fn read_chunk(&mut self) -> Option<String> {
        let size = self.read_until_inclusive("\r\n");
        let size = usize::from_str_radix(size.trim_end(), 16).unwrap();
        let mut content = self.read_exactly(size + 2);
        content.truncate(size);
        (size > 0).then(|| String::from_utf8(content).unwrap())
    }

    /// Reads the data of the next SSE event, skipping comments. Returns `None` at the end of the stream.
    #[track_caller]
    pub(crate) fn read_event(&mut self) -> Option<String> {
        loop {
            let chunk = self.read_chunk()?;
            if let Some(data) = chunk.strip_prefix("data: ") {
                return Some(data.trim_end().to_owned());
            }
        }
    }

    /// Sends a client frame, masked with zeros.
    pub(crate) fn send_frame(&mut self, first: u8, payload: &[u8]) {
        self.send(client_frame(first, payload));
    }

    /// Reads a WebSocket frame, and returns its first byte and its payload.
    #[track_caller]
    pub(crate) fn read_frame(&mut self) -> (u8, Vec<u8>) {
        let head = self.read_exactly(2);
        let length = match head[1] {
            126 => u16::from_be_bytes(self.read_exactly(2).try_into().unwrap()) as usize,
            127 => u64::from_be_bytes(self.read_exactly(8).try_into().unwrap()) as usize,
            short => usize::from(short),
        };
        (head[0], self.read_exactly(length))
    }
}

pub(crate) fn client_frame(first: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = vec![first];
    match payload.len() {
        short @ ..126 => frame.push(0x80 | short as u8),
        medium @ ..65_536 => {
            frame.push(0x80 | 126);
            frame.extend((medium as u16).to_be_bytes());
        }
        long => {
            frame.push(0x80 | 127);
            frame.extend((long as u64).to_be_bytes());
        }
    }
    frame.extend([0; 4]);
    frame.extend(payload);
    frame
}
