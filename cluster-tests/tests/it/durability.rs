//! Stored data survives: damaged disks, repair, backups and the data of earlier releases.

pub(crate) mod backup;
mod bucket_backups;
pub(crate) mod integrity;
pub(crate) mod released;
pub(crate) mod repair;
