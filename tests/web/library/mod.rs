//! The npm package `aep-relay-client`, in Chromium and on Node.js.

mod answers;
pub mod browser;
mod node;
