//! Protects upstreams and shares their capacity: priorities, concurrency limits, rate limits and the circuit breaker.

pub(crate) mod breaker;
pub(crate) mod concurrency;
pub(crate) mod contact;
pub(crate) mod pauses;
pub(crate) mod priority;
pub(crate) mod rate_limit;
