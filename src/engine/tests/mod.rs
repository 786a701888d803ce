//! Tests the engine over real sockets, on one core and on several. Start with `demo_service.rs`, the small service that
//! most of these tests run.

mod backpressure;
mod close_notifications;
mod deadlines;
pub(crate) mod demo_service;
mod descriptor_exhaustion;
mod drain;
pub(crate) mod harness;
mod http;
mod mail_from_other_threads;
mod service_mistakes;
mod streams;
mod timers;
#[allow(unreachable_pub, reason = "shared with the integration tests")]
#[path = "../../../tests/support/wait.rs"]
mod wait;
mod websocket;
