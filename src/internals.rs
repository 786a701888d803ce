//! The items that `benches/` and `perf/` use. This list promises nothing: any of them can change in any release.

pub use crate::base::invisible_characters::with_invisible_character;
pub use crate::base::listen_address::{ListenAddress, unix_path};
pub use crate::base::segment_pool::{PoolBudget, SegmentClass, SegmentPool};
pub use crate::base::text_encoding::{
    decode as decode_text, decode_verbatim, read_and_decode, read_limited, trim_bom_and_whitespace,
};
pub use crate::base::time::{Deadline, Now};
pub use crate::engine::service::{
    ClientIdentity, ConnId, CoreId, Ending, Flow, Group, HttpError, LateInput, Mail, Message, MovedState, Post,
    Response, ResponseContext, Service, Verdict, Work,
};
pub use crate::engine::{Engine, EngineConfig, Port};
pub use crate::limits::Limits;
pub use crate::ops::auth::Token;
pub use crate::ops::config::{parse_bytes, parse_duration};
pub use crate::ops::metrics::{Endpoint, Metrics};
pub use crate::ops::relay_url::RelayUrl;
pub use crate::ops::tls::advice::explain_certificate_error;
pub use crate::ops::tls::{client_provider, parse_certificates};
pub use crate::relay::Directory;
pub use crate::relay::buffer::{NewEvent, SessionBuffer};
pub use crate::relay::capture::{Lowered, lower};
pub use crate::relay::event::{Batch, Capture, Event, Fingerprinter, Outline, Parser, Position};
pub use crate::relay::filter::Filter;
pub use crate::relay::filter::index::Index;
pub use crate::store::OpenStore;
pub use crate::wire::Decoded;
pub use crate::wire::event_splitter::{EventSplitter, InputEvent};
pub use crate::wire::http1::head::{HeadLimits, HeadSearch};
pub use crate::wire::http1::response_value::Fields;
pub use crate::wire::http1::{RequestHead, StreamFraming};
pub use crate::wire::json::scan_members;
pub use crate::wire::sse::{EventId, encode_event};
pub use crate::wire::websocket::frame::encode_text;
pub use crate::wire::websocket::mask::unmask;
