//! Use cases for the registry's content: repositories, images, layers, referrers, image blocks, lifecycle policies and
//! replication.

pub(crate) mod blocks;
pub(crate) mod images;
pub(crate) mod layers;
pub(crate) mod lifecycle;
pub(crate) mod referrers;
pub(crate) mod replication;
pub(crate) mod repositories;
