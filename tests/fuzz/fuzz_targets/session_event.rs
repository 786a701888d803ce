//! The `session_event` fuzz target. The checks are in `src/fuzzing/session_event.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aep_relay::fuzzing::fuzz_session_event(input));
