//! Server-side HTTP/1.1 without I/O: decodes requests and encodes responses.

pub mod body;
pub mod chunk;
pub mod date;
mod framing;
pub(crate) mod gzip;
pub mod head;
pub mod head_error;
pub mod response;
pub mod response_value;
pub mod status;

pub use body::BodyDecoder;
pub use chunk::StreamFraming;
pub use date::Date;
pub use framing::Framing;
pub use head::RequestHead;
pub use head_error::Version;
