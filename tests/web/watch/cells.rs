//! The watch page under a key's path.

use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::temp_home::TOKEN;
use crate::support::two_cells::{MOVING, TwoCells};
use crate::support::*;

#[test]
#[ignore = "needs Chromium"]
fn the_watch_page_names_its_cell_and_follows_a_key_that_moves() {
    let cells = TwoCells::start();
    let url = cells.url(&format!("/k/acme/#token={TOKEN}"));
    let mut page = Page::open(&Chromium::find_headless_shell(), &cells.west, &url);
    page.wait_for_text("#cell", "only the cell west");
    page.wait_for_text("#first", "--session-prefix=acme/");
    page.wait_for_text("#hello", r#""session":"acme/s1""#);
    page.screenshot_and_check_accessibility("watch-cell");

    // The key's path lists the other sessions of its cell too.
    cells.west.publish(&[event("unkeyed", 0).build()]);
    page.reload();
    page.wait_for_text("#sessions", "unkeyed");
    page.wait_for_text("#link", "live");

    cells.reload_relays(MOVING);
    page.wait_for_text("#log", "the relay is busy");
    cells.assign_key_to_east();
    cells.east.publish(&[event("acme/moved", 0).build()]);
    page.wait_for_text("#cell", "only the cell east");
    page.wait_for_text("#sessions", "moved");
    page.wait_for_text("#log", "Gap");

    page.navigate_to(&cells.url(&format!("/#token={TOKEN}&filter=session%3Dacme/moved")));
    page.wait_for_text("#cell", "only the cell west");
    page.wait_for_text("#log", "east");
}
