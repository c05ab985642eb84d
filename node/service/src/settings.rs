//! Services for the registry's settings: cache rules, creation templates, upstream secrets, registry-wide
//! configuration, and the resource lists (stacks) of `flotilla apply`.

pub(crate) mod configuration;
pub(crate) mod remotes;
pub(crate) mod rules;
pub(crate) mod secrets;
pub(crate) mod stacks;
pub(crate) mod templates;
