//! Pulls through one node: cache rules, templates, name mapping, eviction and what the node logs.

pub(crate) mod basics;
pub(crate) mod complete_images;
pub(crate) mod eviction;
pub(crate) mod explain;
pub(crate) mod lazy;
pub(crate) mod name_mapping;
pub(crate) mod request_log;
pub(crate) mod rules;
pub(crate) mod templates;
