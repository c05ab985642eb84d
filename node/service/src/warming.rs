//! Cache warming: fetches images before any client pulls them, either during a call or as a background job.

pub(crate) mod background;
mod due_eviction;
pub(crate) mod warm;
