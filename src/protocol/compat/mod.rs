//! Released names and functions that only other programs use. This file has the names of renamed items.

mod adapters;

pub(crate) use adapters::{released_route_table, released_routing, unused_methods};

pub(crate) mod moment {
    pub use crate::protocol::moment::format_rfc3339 as date_time;
    pub use crate::protocol::moment::unix_millis as milliseconds;
}

pub(crate) mod refusal {
    pub use crate::protocol::refusal::http_error_response as fault_response;
    pub use crate::protocol::refusal::rejection_response as refused_response;
    pub use crate::protocol::refusal::retry_after_header as come_back_later;
}

pub(crate) mod routes {
    pub use crate::protocol::routes::metric_label as label;
}
