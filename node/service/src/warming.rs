//! Cache warming: fetches images before any client pulls them, either during a call or as a background job.

pub(crate) mod background;
pub(crate) mod warm;
