//! Commands that manage the registry's content and settings: cache rules, templates, repositories, quotas, replication
//! and events.

pub(crate) mod cache;
mod conflicts;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod gate;
pub(crate) mod lifecycle;
pub(crate) mod migration;
pub(crate) mod quota;
pub(crate) mod remote;
pub(crate) mod replication;
pub(crate) mod repository;
mod repository_list;
pub(crate) mod rollout;
pub(crate) mod rule;
mod setting_options;
pub(crate) mod signing;
pub(crate) mod template;
