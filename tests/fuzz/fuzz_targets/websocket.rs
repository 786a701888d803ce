//! The `websocket` fuzz target. The checks are in `src/fuzzing/websocket.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aep_relay::fuzzing::fuzz_websocket(input));
