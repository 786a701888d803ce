//! Runs the commands of `docs/guide/cells.md`, first as written and then with an operator's mistakes.

mod guide;
mod mistakes;
mod site;

use crate::support::require;

fn require_tools() {
    require::installed_programs(&["haproxy", "nats-server", "openssl", "curl"]);
}
