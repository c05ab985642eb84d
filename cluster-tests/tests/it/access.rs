//! Authentication and authorization: anonymous callers, robots, secrets, rate limits and attacks.

pub(crate) mod anonymous;
pub(crate) mod attacks;
pub(crate) mod links;
pub(crate) mod rate_limits;
pub(crate) mod robots;
pub(crate) mod root_keys;
pub(crate) mod secrets;
pub(crate) mod sign_in;
pub(crate) mod upstream_credentials;
