//! The types that operations carry through the log, and the related records, grouped by topic.

pub(crate) mod config;
pub(crate) mod images;
pub(crate) mod lifecycle;
pub(crate) mod membership;
pub(crate) mod promotion;
pub(crate) mod referrers;
pub(crate) mod replication;
pub(crate) mod scans;
