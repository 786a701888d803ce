//! Errors that prevent or abort a run.

use std::fmt;
use std::io;
use std::path::PathBuf;

use aep_relay::internals::ListenAddress;

/// The reason why a run has no results, or only partial ones.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The arguments are invalid.
    Usage(String),
    /// The server is unreachable or dropped the connection.
    Unreachable(ListenAddress, io::Error),
    /// The server's TLS certificate was not accepted.
    Certificate(String),
    /// The server refused a request.
    Refused {
        request: &'static str,
        status: u16,
        /// The start of the response.
        answer: String,
    },
    /// The server responded with 401.
    Unauthorized {
        request: &'static str,
        /// Whether the request had a token.
        with_token: bool,
    },
    /// The server speaks a different protocol.
    WrongProtocol(String),
    /// A local operation failed.
    Local(&'static str, io::Error),
    /// The `--report` or `--histograms` file cannot be written.
    Output(PathBuf, io::Error),
    /// The server timed out or closed a connection that the run needs.
    Stuck(String),
    /// A signal was received, or the time limit has passed.
    Interrupted,
}

impl Failure {
    /// Returns whether the server refused a request because of a limit.
    pub(crate) fn is_overload(&self) -> bool {
        matches!(self, Self::Refused { status: 429 | 503, .. })
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Usage(what) | Self::Certificate(what) => f.write_str(what),
            Self::Unreachable(address, error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                write!(f, "nothing is listening on {address}: is the server running?")
            }
            Self::Unreachable(address, error) if is_out_of_ports(error) => {
                write!(
                    f,
                    "cannot connect to {address}: {error}; if local ports have run out, add addresses with --source"
                )
            }
            Self::Unreachable(address, error) => write!(f, "cannot connect to {address}: {error}"),
            Self::Unauthorized { request, with_token: false } => {
                write!(f, "{request} was refused with 401: the server requires a token; set AEP_TOKEN or --token-file")
            }
            Self::Unauthorized { request, with_token: true } => {
                write!(f, "{request} was refused with 401: the token is wrong; check AEP_TOKEN or the token file")
            }
            Self::Refused { request, status: 503, .. } => {
                write!(f, "{request} was refused with 503: the server is at its connection limit or shutting down")
            }
            Self::Refused { request, status, answer } => {
                let status = if *status == 0 { String::new() } else { format!(" with {status}") };
                write!(f, "{request} was refused{status}: {}", answer.replace(char::is_control, " "))?;
                if answer.contains("\"unauthorized\"") {
                    f.write_str("; if the token is limited to a session prefix, pass that as --session-prefix")?;
                }
                Ok(())
            }
            Self::WrongProtocol(what) => write!(f, "{what}; check --target and --kind"),
            Self::Local(what, error) => write!(f, "{what} failed: {error}"),
            Self::Output(path, error) => write!(f, "cannot write {}: {error}", path.display()),
            Self::Stuck(what) => f.write_str(what),
            Self::Interrupted => f.write_str("interrupted"),
        }
    }
}

/// Returns whether a connection failed because its source address has no free port.
pub(crate) fn is_out_of_ports(error: &io::Error) -> bool {
    // `bind` reports the first error, and `connect` on an unbound socket the second.
    matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::AddrNotAvailable)
}
