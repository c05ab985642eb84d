//! The cluster's traffic over time.

use std::time::Duration;

use flotilla_aws::{
    flotilla::{GetTraffic, GetTrafficInput, GetTrafficOutput, TrafficPeriod},
    validate::InvalidParameter,
};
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
        let periods = history.into_iter().map(|(start, traffic)| {
            let Traffic { pulls, hits, misses, served_bytes, upstream_bytes } = traffic;
            TrafficPeriod { start: start.seconds(), pulls, hits, misses, served_bytes, upstream_bytes }
        });
        Ok(GetTrafficOutput { periods: periods.collect() })
    }
}
