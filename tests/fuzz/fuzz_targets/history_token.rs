//! Fuzzes the queries and page tokens of `GET /history`. The checks are in `src/relay/history/fuzzing.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aep_relay::fuzzing::fuzz_history_token(input));
