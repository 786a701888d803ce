//! Fuzzes the rules that turn JWT claims into grants. The checks are in `src/auth/fuzzing.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aep_relay::fuzzing::fuzz_claim_rules(input));
