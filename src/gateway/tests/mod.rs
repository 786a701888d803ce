//! Tests the gateway on the real engine, with the activity relay and two stub protocols.

mod scoped_tokens;
mod stub_protocols;
mod three_protocols;
