//! The `device_frame` fuzz target. The checks are in `src/devices/frame/fuzzing.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aep_relay::fuzzing::fuzz_device_frame(input));
