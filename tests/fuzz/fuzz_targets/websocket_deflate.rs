//! Fuzzes compressed WebSocket input. The checks are in `src/wire/websocket/fuzzing.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aep_relay::fuzzing::fuzz_websocket_deflate(input));
