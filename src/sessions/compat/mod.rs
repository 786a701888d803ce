//! The released route type.

pub(super) mod endpoints;
