//! The `mio` tokens of the connections, the listener and the waker.
//!
//! A connection's token includes its generation, so a stale event cannot reach the next connection in the same slot.

use mio::Token;

use crate::engine::service::ConnId;

/// No slab uses the slot `u32::MAX`, so no connection has this token or [`WAKER`].
pub(super) const LISTENER: Token = Token(usize::MAX);
pub(super) const WAKER: Token = Token(usize::MAX - 1);

const _: () = assert!(usize::BITS == 64, "a token needs 64 bits for its slot and generation");

pub(super) fn from_conn_id(conn: ConnId) -> Token {
    Token(((conn.slot as usize) << 32) | conn.generation as usize)
}

/// Decodes a token that is neither [`LISTENER`] nor [`WAKER`].
pub(super) fn to_conn_id(token: Token) -> ConnId {
    ConnId { slot: (token.0 >> 32) as u32, generation: token.0 as u32 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trips_slot_and_generation() {
        for (slot, generation) in [(0, 0), (1, u32::MAX), (u32::MAX - 1, 7), (u32::MAX - 1, u32::MAX)] {
            let conn = ConnId { slot, generation };
            assert_eq!(to_conn_id(from_conn_id(conn)), conn);
            assert!(from_conn_id(conn) != LISTENER && from_conn_id(conn) != WAKER);
        }
    }
}
