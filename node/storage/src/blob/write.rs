//! Writes a blob of known digest and length: reserves space, resumes an earlier partial file, writes and hashes the
//! bytes, and commits the result.

pub(super) mod background_sync;
pub(super) mod begin;
pub(super) mod commit;
pub(super) mod resume;
pub(super) mod work_queue;
pub(super) mod writer;
