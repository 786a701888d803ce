//! Starts a relay under a seccomp filter. Needs python3.

use super::relay::Options;
use super::require;

/// The actions of a filter: to end the process, or to fail the call with an error.
pub const KILL: u32 = 0x8000_0000;
pub const EPERM: u32 = 0x0005_0001;
pub const ENOSPC: u32 = 0x0005_001C;

/// Python that installs a filter for the system call and the action in its first arguments, and then becomes the relay.
const FILTER: &str = r#"
import ctypes, os, struct, sys
rules = [(0x20, 0, 0, 0), (0x15, 0, 1, int(sys.argv[1])), (6, 0, 0, int(sys.argv[2])), (6, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
prctl = ctypes.CDLL(None).prctl
assert prctl(38, 1, 0, 0, 0) == 0 and prctl(22, 2, struct.pack("HP", len(rules), ctypes.addressof(code))) == 0
os.execv(sys.argv[3], sys.argv[3:])
"#;

/// Makes the kernel answer the system call with this `number` by an `action`.
pub fn forbid_system_call(options: &mut Options, number: u32, action: u32) {
    require::program_path("python3");
    options.run_shell_before_start(&format!("exec python3 -c '{FILTER}' {number} {action} \"$0\""));
}
