//! The `http_request` fuzz target. The checks are in `src/fuzzing/http_request.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aep_relay::fuzzing::fuzz_http_request(input));
