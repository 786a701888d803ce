//! Fuzzes stream cursors. The checks are in `src/relay/cursor/fuzzing.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aep_relay::fuzzing::fuzz_cursor(input));
