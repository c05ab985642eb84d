//! Reads complete and partial blobs, and manages the memory that readers use.

pub(super) mod buffers;
pub(super) mod reader;
pub(super) mod tail;
