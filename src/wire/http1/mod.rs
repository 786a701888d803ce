//! Server-side HTTP/1.1 without I/O: decodes requests and encodes responses.

pub mod body;
pub mod chunk;
mod framing;
pub(crate) mod gzip;
pub mod head;
pub mod response;
pub mod response_value;
pub mod status;

pub use body::BodyDecoder;
pub use chunk::StreamFraming;
pub use framing::Framing;
pub use head::RequestHead;
pub use response::Date;

/// A supported HTTP version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// HTTP/1.0, which has no chunked encoding and needs `Connection: keep-alive` to keep a connection open.
    Http10,
    /// HTTP/1.1.
    Http11,
}

/// Why a request head is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeadError {
    /// 400: the request breaks the named rule.
    Malformed(&'static str),
    /// 505: the request line is well-formed, but its HTTP version is unsupported.
    Version,
    /// 414: the request line alone exceeds the size limit.
    UriTooLong,
    /// 431: the head exceeds the size limit.
    HeadTooLarge,
    /// 431: there are more than [`HEADER_FIELDS_MAX`](crate::limits::HEADER_FIELDS_MAX) headers.
    TooManyFields,
}
