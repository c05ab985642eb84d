//! Tests of the replicated state, mostly by applying commands and querying the resulting tables.

mod actions;
mod collection;
mod deduplication;
mod documents;
mod events;
mod formats;
mod images;
mod joining;
mod nodes;
mod overlay;
mod promotion;
mod pushes;
mod random;
mod recount;
mod referrers;
mod refounding;
mod refusals;
mod replication;
mod retagging;
mod rings;
mod scans;
mod secrets;
mod support;
mod time;
mod undelete;
mod view;
