//! Fuzzes the snapshot file. The checks are in `src/server/snapshot/fuzzing.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aep_relay::fuzzing::fuzz_snapshot(input));
