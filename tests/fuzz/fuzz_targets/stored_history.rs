//! Fuzzes the stored history. The checks are in `src/store/history/fuzzing.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aep_relay::fuzzing::fuzz_stored_history(input));
