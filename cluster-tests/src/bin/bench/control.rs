//! `bench control`: measures the throughput of the AWS API, and the overhead that a caller's policies add to pulls.

mod calls;
mod policies;
mod template;

use crate::Case;

pub const CASES: &[(&str, Case)] =
    &[("calls", calls::signed), ("policies", policies::heads), ("template", template::apply)];
