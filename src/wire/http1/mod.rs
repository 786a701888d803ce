//! Server-side HTTP/1.1 without I/O: decodes requests and encodes responses.

pub mod answer;
pub mod body;
pub mod chunk;
pub mod date;
pub mod fault;
mod framing;
pub(crate) mod gzip;
pub mod head;
pub mod response;
pub mod status;

pub use body::BodyDecoder;
pub use chunk::StreamFraming;
pub use date::Date;
pub use fault::Version;
pub use framing::Framing;
pub use head::RequestHead;
