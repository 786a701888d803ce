//! Server-side HTTP/1.1 without I/O: decodes requests and encodes responses.

pub(crate) mod body;
pub(crate) mod chunk;
mod framing;
pub(crate) mod gzip;
pub(crate) mod head;
pub(crate) mod response;
pub(crate) mod response_value;
pub(crate) mod status;

pub use chunk::StreamFraming;
pub(crate) use framing::Framing;
pub use head::RequestHead;
pub(crate) use response::Date;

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
