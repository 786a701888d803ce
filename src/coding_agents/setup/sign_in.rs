//! Shows the links that sign a browser in. They hold the token, so they go only to a terminal and never to a log.

use std::io::{self, IsTerminal, Write};

use qrcode::render::unicode::Dense1x2;
use qrcode::{EcLevel, QrCode};

use super::{SetupResult, print_lines, reachability};
use crate::client::http_client::percent_encode;
use crate::client::installation::{Installation, SetupChoices};
use crate::ops::auth::Token;

/// Black on white. Some scanners do not read the inverted code that a dark terminal would show.
const QR_COLOURS: &str = "\x1b[38;5;16;48;5;231m";
const DEFAULT_COLOURS: &str = "\x1b[0m";

/// A browser does not send a link's fragment, so the token reaches no proxy's log.
fn sign_in_link(address: &str, token: &Token) -> String {
    format!("{address}/#token={}&remember=1", percent_encode(token.authorization().trim_start_matches("Bearer ")))
}

/// Prints how to open the watch page on this machine.
pub(super) fn show_watch_page_link(
    installation: &Installation,
    choices: &SetupChoices,
    token: &Token,
) -> SetupResult<()> {
    let url = choices.url().to_string();
    print_lines(&if io::stdout().is_terminal() {
        format!("The relay is running. Open its page:  {}", sign_in_link(&url, token))
    } else {
        format!("The relay is running. Open {url}/ and enter the token from {}.", installation.token.display())
    })
}

/// Shows a QR code for the phone, if its address leads to this relay. Any other page there could read the token.
pub(super) fn show_phone_qr_code(link: &str, choices: &SetupChoices, token: &Token) -> SetupResult<()> {
    reachability::check_phone_url(link, choices, token)?;
    if !io::stdout().is_terminal() {
        return print_lines("For the QR code that signs your phone in, run `aep-relay setup` in a terminal.");
    }
    print_lines(&format!(
        "\nScan this to sign your phone in at {link}. It holds the token, so keep it to yourself.\n"
    ))?;
    let code = QrCode::with_error_correction_level(sign_in_link(link, token), EcLevel::L)?;
    for line in code.render::<Dense1x2>().build().lines() {
        writeln!(io::stdout(), "{QR_COLOURS}{line}{DEFAULT_COLOURS}")?;
    }
    print_lines("")
}
