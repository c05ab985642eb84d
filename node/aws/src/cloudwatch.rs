//! The operations of CloudWatch that read metrics. Clients send them as JSON, as CBOR or in the Query protocol.

use flotilla_base::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::Value;

use crate::{
    operation::operation,
    query::Time,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

pub const STATISTICS: [&str; 5] = ["Sum", "SampleCount", "Average", "Minimum", "Maximum"];

operation!(CloudWatch::ListMetrics(ListMetricsInput) -> ListMetricsOutput);
operation!(
    CloudWatch::GetMetricStatistics(GetMetricStatisticsInput) -> GetMetricStatisticsOutput, check = check_statistics
);
operation!(CloudWatch::GetMetricData(GetMetricDataInput) -> GetMetricDataOutput, check = check_data);

/// A point in time, which JSON writes as seconds since 1970 and the Query protocol as a date.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MetricTime {
    pub at: Timestamp,
    /// Whether the time is written as a date. A reply must use the form of its request.
    pub is_text: bool,
}

crate::shape::leaves!(MetricTime);

impl Serialize for MetricTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.is_text { Time(self.at).serialize(serializer) } else { serializer.serialize_u64(self.at.0 / 1000) }
    }
}

impl<'de> Deserialize<'de> for MetricTime {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Value::deserialize(deserializer)? {
            Value::String(text) => {
                // Clients may add a fraction of a second.
                let whole = text.split_once('.').filter(|_| text.ends_with('Z')).map(|(whole, _)| format!("{whole}Z"));
                let time = Time::deserialize(Value::String(whole.unwrap_or(text))).map_err(de::Error::custom)?;
                Ok(Self { at: time.0, is_text: true })
            }
            // The cast saturates, so a time before 1970 reads as zero.
            value => match value.as_f64() {
                Some(seconds) => Ok(Self { at: Timestamp((seconds * 1000.0) as u64), is_text: false }),
                None => Err(de::Error::custom("expected a timestamp")),
            },
        }
    }
}

shapes! {
    case = "PascalCase";

    Dimension {
        name: String,
        + /// Absent only in a filter, which then matches every value.
        value: String,
    }

    Metric {
        namespace: String,
        metric_name: String,
        dimensions: Vec<Dimension>,
    }

    ListMetricsInput {
        dimensions: Vec<Dimension>,
        + namespace: String,
        + metric_name: String,
        + next_token: String,
        + recently_active: String,
    }

    ListMetricsOutput {
        metrics: Vec<Metric>,
        + next_token: String,
    }

    GetMetricStatisticsInput {
        namespace: String,
        metric_name: String,
        dimensions: Vec<Dimension>,
        period: u32,
        statistics: Vec<String>,
        extended_statistics: Vec<String>,
        + start_time: MetricTime,
        + end_time: MetricTime,
        + unit: String,
    }

    Datapoint {
        timestamp: MetricTime,
        unit: String,
        + sum: f64,
        + sample_count: f64,
        + average: f64,
        + minimum: f64,
        + maximum: f64,
    }

    GetMetricStatisticsOutput {
        label: String,
        datapoints: Vec<Datapoint>,
    }

    MetricStat {
        metric: Metric,
        period: u32,
        stat: String,
        + unit: String,
    }

    MetricDataQuery {
        id: String,
        + metric_stat: MetricStat,
        + expression: String,
        + label: String,
        + return_data: bool,
    }

    GetMetricDataInput {
        metric_data_queries: Vec<MetricDataQuery>,
        + start_time: MetricTime,
        + end_time: MetricTime,
        + scan_by: String,
        + max_datapoints: i64,
        + next_token: String,
    }

    MetricDataResult {
        id: String,
        label: String,
        timestamps: Vec<MetricTime>,
        values: Vec<f64>,
        status_code: String,
    }

    GetMetricDataOutput {
        metric_data_results: Vec<MetricDataResult>,
        messages: Vec<Value>,
        + next_token: String,
    }
}

fn check_times(start: Option<&MetricTime>, end: Option<&MetricTime>) -> Checked {
    let is_ordered = validate::given("StartTime", start)?.at < validate::given("EndTime", end)?.at;
    if is_ordered { Ok(()) } else { Err(InvalidParameter::new("StartTime", "must be before EndTime")) }
}

fn check_period(period: u32) -> Checked {
    let is_valid = period > 0 && period.is_multiple_of(60);
    if is_valid { Ok(()) } else { Err(InvalidParameter::new("Period", "must be a multiple of 60")) }
}

fn check_statistics(input: &GetMetricStatisticsInput) -> Checked {
    validate::required("Namespace", &input.namespace)?;
    validate::required("MetricName", &input.metric_name)?;
    check_times(input.start_time.as_ref(), input.end_time.as_ref())?;
    check_period(input.period)?;
    if !input.extended_statistics.is_empty() {
        return Err(InvalidParameter::new("ExtendedStatistics", "percentiles are not supported here"));
    }
    validate::count("Statistics", &input.statistics, 1, STATISTICS.len())?;
    input.statistics.iter().try_for_each(|statistic| validate::one_of("Statistics", statistic, &STATISTICS))
}

fn check_data(input: &GetMetricDataInput) -> Checked {
    check_times(input.start_time.as_ref(), input.end_time.as_ref())?;
    validate::count("MetricDataQueries", &input.metric_data_queries, 1, 500)?;
    if let Some(order) = &input.scan_by {
        validate::one_of("ScanBy", order, &["TimestampDescending", "TimestampAscending"])?;
    }
    for query in &input.metric_data_queries {
        validate::length("Id", &query.id, 1, 255)?;
        if query.expression.is_some() {
            return Err(InvalidParameter::new("Expression", "metric math is not supported here; use MetricStat"));
        }
        let stat = validate::given("MetricStat", query.metric_stat.as_ref())?;
        check_period(stat.period)?;
        validate::one_of("Stat", &stat.stat, &STATISTICS)?;
    }
    Ok(())
}

#[cfg(test)]
mod model_tests;
