//! Encryption at rest. Each layer repeats a *marker*, a text that the tests search for in the files of nodes and
//! backups.

mod backup;
mod blobs;
mod clients;
mod conversion;
mod external;
pub(crate) mod fixture;
mod key_service;
mod sharing;
mod void_keys;
