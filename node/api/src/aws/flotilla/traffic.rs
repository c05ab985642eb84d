//! The cluster's traffic over time.

use std::time::Duration;

use flotilla_aws::{
    flotilla::{GetTraffic, GetTrafficInput, GetTrafficOutput, TrafficPeriod},
    validate::InvalidParameter,
};
use flotilla_base::Timestamp;
use flotilla_registry::access::{Action, Resource};
use flotilla_state::Traffic;

use crate::aws::{Call, Failure, Handle};

impl Handle for GetTraffic {
    const ACTION: Action = Action("flotilla:GetTraffic");

    fn resource(_: &GetTrafficInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: GetTrafficInput) -> Result<GetTrafficOutput, Failure> {
        let period = Duration::from_secs(input.period_seconds);
        let history = call.services().pull_counts.traffic.history(call.permit, period, input.periods)?;
        Ok(GetTrafficOutput { periods: history.into_iter().map(period_shape).collect() })
    }
}

/// Returns the sum of the last 24 hours, if the caller may read it.
pub(super) fn last_day(call: Call<'_>) -> Result<Option<TrafficPeriod>, Failure> {
    let services = call.services();
    if !services.access.would_allow(call.permit.caller(), GetTraffic::ACTION, &Resource::Cluster) {
        return Ok(None);
    }
    // The console's charts have the same periods, so that the sums agree.
    let history = services.pull_counts.traffic.history(call.permit, Duration::from_secs(1_800), 48)?;
    let sum = history.into_iter().reduce(|(start, mut sum), (_, traffic)| {
        sum.add(traffic);
        (start, sum)
    });
    Ok(sum.map(period_shape))
}

fn period_shape((start, traffic): (Timestamp, Traffic)) -> TrafficPeriod {
    let Traffic { pulls, hits, misses, served_bytes, upstream_bytes } = traffic;
    TrafficPeriod { start: start.seconds(), pulls, hits, misses, served_bytes, upstream_bytes }
}
