//! The pulls of the whole cluster over time, and the state of its upstreams.

use super::UpstreamStatus;
use crate::{
    ecr::NoInput,
    operation::operation,
    shape::shapes,
    validate::{Checked, InvalidParameter},
};

operation!(
    /// Returns the cluster's pulls in consecutive periods, of which the last contains the present.
    Flotilla::GetTraffic(GetTrafficInput) -> GetTrafficOutput, check = check_periods
);
operation!(
    /// Returns the state of each rule's upstream. Unlike `GetStatus`, it combines what all nodes have seen.
    Flotilla::DescribeUpstreams(NoInput) -> DescribeUpstreamsOutput
);

shapes! {
    GetTrafficInput {
        /// The length of one period, a multiple of 300.
        period_seconds: u64,
        /// The number of periods, at most 1,000. Together they may span at most 30 days.
        periods: u64,
    }

    GetTrafficOutput {
        /// One entry for each period, oldest first, including those without a pull.
        periods: Vec<TrafficPeriod>,
    }

    TrafficPeriod {
        /// The start of the period, in seconds since the Unix epoch. It is a multiple of the period's length.
        start: f64,
        /// The number of images pulled, cached or pushed.
        pulls: u64,
        /// The requests for manifests and blobs of cached repositories that did not have to wait for an upstream.
        hits: u64,
        /// The other successful requests for them.
        misses: u64,
        /// The bytes that clients received from cached repositories.
        served_bytes: u64,
        /// The bytes that the cluster received from the upstreams of its rules.
        upstream_bytes: u64,
    }

    DescribeUpstreamsOutput {
        /// The upstreams, sorted by host.
        upstreams: Vec<UpstreamStatus>,
    }
}

fn check_periods(input: &GetTrafficInput) -> Checked {
    if input.period_seconds == 0 || !input.period_seconds.is_multiple_of(300) {
        return Err(InvalidParameter::new("periodSeconds", "must be a positive multiple of 300"));
    }
    if !(1..=1_000).contains(&input.periods) {
        return Err(InvalidParameter::new("periods", "must be 1 to 1000"));
    }
    if input.period_seconds.saturating_mul(input.periods) > 30 * 24 * 3600 {
        return Err(InvalidParameter::new("periods", "must together span at most 30 days"));
    }
    Ok(())
}
