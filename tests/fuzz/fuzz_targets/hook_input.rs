//! Fuzzes the hook's input and its masking. The checks are in `src/coding_agents/hook/fuzzing.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aep_relay::fuzzing::fuzz_hook_input(input));
