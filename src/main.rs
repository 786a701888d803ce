//! The `aep-relay` program. Its code is in the library, starting at `commands/mod.rs`.

use std::process::ExitCode;

/// musl's allocator is slow, and has one lock for all threads.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    aep_relay::main()
}
