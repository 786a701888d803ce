//! What `src/web/` holds: the watch page, the admin page and the JavaScript library.

#![allow(clippy::unwrap_used, reason = "a broken expectation is how a test fails")]
#![allow(unreachable_pub, reason = "the modules of a test crate have no other users")]

#[allow(dead_code, unused_imports, reason = "this suite uses a part of it")]
#[path = "../support/mod.rs"]
mod support;

mod admin_page;
mod library;
#[cfg(feature = "client")]
mod path_prefixes;
mod watch;
