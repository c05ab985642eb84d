//! Finding the real client behind a trusted proxy or load balancer.

pub(super) mod forwarded;
pub(super) mod proxy_protocol;
