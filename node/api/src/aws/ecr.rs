//! Handlers of the Amazon ECR operations, one module per topic.

pub(super) mod account;
pub(super) mod authorization;
pub(super) mod cache_rules;
pub(super) mod findings;
pub(super) mod images;
pub(super) mod layers;
pub(super) mod lifecycle;
pub(super) mod policies;
pub(super) mod replication;
pub(super) mod repositories;
pub(super) mod scanning;
pub(super) mod signing;
pub(super) mod tags;
pub(super) mod templates;
pub(super) mod usage;
