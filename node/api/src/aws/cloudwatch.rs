//! CloudWatch's read operations, for the one metric that ECR publishes. As in AWS, any other metric has no data.
//!
//! Only hourly sums are stored. A period is therefore rounded up to whole hours, and each hour that overlaps the
//! requested range counts in full. Every pull is one sample with the value 1.

use std::collections::BTreeMap;

use flotilla_aws::{ErrorCode, cloudwatch::*, validate::InvalidParameter};
use flotilla_base::Timestamp;
use flotilla_oci::Name;
use flotilla_state::HOUR_MS;

use super::{
    AwsError, Call, Failure, calls,
    page::{Page, invalid_token, token},
};

const NAMESPACE: &str = "AWS/ECR";
const METRIC: &str = "RepositoryPullCount";
const DIMENSION: &str = "RepositoryName";
const UNIT: &str = "Count";
/// A metric is listed while it has data from this many hours, as in AWS.
const LISTED_HOURS: u64 = 14 * 24;
/// The only value of `RecentlyActive`, and its length in hours.
const RECENTLY_ACTIVE: (&str, u64) = ("PT3H", 3);
/// Maximum number of data points in one reply of `GetMetricData`, as in AWS.
const MAX_DATAPOINTS: i64 = 100_800;

calls! {
    "cloudwatch" registry {
        ListMetrics: list_metrics,
        GetMetricStatistics: statistics,
        GetMetricData: data,
    } repository {}
}

/// Replaces the registry's error codes with those of CloudWatch.
pub(super) fn rename_error(error: AwsError) -> AwsError {
    error.replace_code(ErrorCode::INVALID_PARAMETER, ErrorCode("InvalidParameterValueException"))
}

async fn list_metrics(call: Call<'_>, input: ListMetricsInput) -> Result<ListMetricsOutput, Failure> {
    let hours = match input.recently_active.as_deref() {
        None => LISTED_HOURS,
        Some(value) if value == RECENTLY_ACTIVE.0 => RECENTLY_ACTIVE.1,
        Some(_) => return Err(InvalidParameter::new("RecentlyActive", "must be PT3H").into()),
    };
    let page = Page::read::<ListMetrics>(call, input.next_token.as_deref(), None)?;
    let is_ours = input.namespace.is_none_or(|namespace| namespace == NAMESPACE)
        && input.metric_name.is_none_or(|name| name == METRIC)
        && input.dimensions.iter().all(|dimension| dimension.name == DIMENSION);
    let (counts, since) = (&call.services().pull_counts, (call.app.host.clock.now().0 / HOUR_MS).saturating_sub(hours));
    let mut values = input.dimensions.iter().filter_map(|dimension| dimension.value.as_ref());
    let (mut names, next) = match values.next().map(|first| (first.parse::<Name>(), values.all(|other| other == first)))
    {
        None if is_ours => counts.pulled_since(call.permit, since, page.after.as_deref())?,
        Some((Ok(name), true)) if is_ours && counts.by_hour(call.permit, &name)?.range(since..).next().is_some() => {
            (vec![name], None)
        }
        _ => (Vec::new(), None),
    };
    let visibility = call.services().access.visibility(call.permit)?;
    names.retain(|name| visibility.shows(name));
    let metric = |name: Name| Metric {
        namespace: NAMESPACE.to_owned(),
        metric_name: METRIC.to_owned(),
        dimensions: vec![Dimension { name: DIMENSION.to_owned(), value: Some(name.to_string()) }],
    };
    let next_token = next.map(|name| token::<ListMetrics>(call, name.as_str())).transpose()?;
    Ok(ListMetricsOutput { metrics: names.into_iter().map(metric).collect(), next_token })
}

/// Returns the start and the number of pulls of each period in `range` that had any, oldest first.
fn sums(call: Call<'_>, stat: &MetricStat, range: [Option<MetricTime>; 2]) -> Result<Vec<(MetricTime, f64)>, Failure> {
    let (MetricStat { metric, period, unit, .. }, [start, end]) = (stat, range.map(Option::unwrap_or_default));
    let is_ours =
        metric.namespace == NAMESPACE && metric.metric_name == METRIC && unit.as_ref().is_none_or(|unit| unit == UNIT);
    let repository = match &metric.dimensions[..] {
        [Dimension { name, value: Some(value) }] if is_ours && name == DIMENSION => value.parse::<Name>().ok(),
        _ => None,
    };
    let visibility = call.services().access.visibility(call.permit)?;
    let Some(repository) = repository.filter(|name| visibility.shows(name)) else { return Ok(Vec::new()) };
    let (hours, period_hours) =
        (start.at.0 / HOUR_MS..end.at.0.div_ceil(HOUR_MS), u64::from(period.div_ceil(3600).max(1)));
    let mut sums = BTreeMap::<u64, f64>::new();
    for (hour, pulls) in call.services().pull_counts.by_hour(call.permit, &repository)? {
        if hours.contains(&hour) {
            *sums.entry(hour - (hour - hours.start) % period_hours).or_default() += pulls as f64;
        }
    }
    Ok(sums.into_iter().map(|(hour, sum)| (MetricTime { at: Timestamp(hour * HOUR_MS), ..start }, sum)).collect())
}

fn value_of(statistic: &str, sum: f64) -> f64 {
    if matches!(statistic, "Sum" | "SampleCount") { sum } else { 1.0 }
}

async fn statistics(call: Call<'_>, input: GetMetricStatisticsInput) -> Result<GetMetricStatisticsOutput, Failure> {
    let GetMetricStatisticsInput { namespace, metric_name, dimensions, period, statistics, unit, .. } = input;
    let stat = MetricStat { metric: Metric { namespace, metric_name, dimensions }, period, stat: String::new(), unit };
    let datapoint = |(timestamp, pulls)| {
        let value = |name: &str| statistics.iter().any(|wanted| wanted == name).then(|| value_of(name, pulls));
        let [sum, sample_count, average, minimum, maximum] = STATISTICS.map(value);
        Datapoint { timestamp, unit: UNIT.to_owned(), sum, sample_count, average, minimum, maximum }
    };
    let datapoints = sums(call, &stat, [input.start_time, input.end_time])?.into_iter().map(datapoint).collect();
    Ok(GetMetricStatisticsOutput { label: stat.metric.metric_name, datapoints })
}

/// Reads the position in a page token: the number of a query, and the time of its first data point that is still due.
fn position(key: &str) -> Result<(usize, Timestamp), InvalidParameter> {
    let parsed = key.split_once('/').and_then(|(query, at)| Some((query.parse().ok()?, Timestamp(at.parse().ok()?))));
    parsed.ok_or_else(invalid_token)
}

async fn data(call: Call<'_>, input: GetMetricDataInput) -> Result<GetMetricDataOutput, Failure> {
    let limit = input.max_datapoints.filter(|max| (1..MAX_DATAPOINTS).contains(max)).unwrap_or(MAX_DATAPOINTS);
    let page = Page::read::<GetMetricData>(call, input.next_token.as_deref(), Some(limit))?;
    let (start, mut room) = (page.after.as_deref().map(position).transpose()?, page.limit());
    let is_ascending = input.scan_by.as_deref() == Some("TimestampAscending");
    let mut output = GetMetricDataOutput::default();
    let queries = input.metric_data_queries.into_iter().filter(|query| query.return_data != Some(false));
    for (number, query) in queries.enumerate().skip(start.map_or(0, |(first, _)| first)) {
        let stat = query.metric_stat.unwrap_or_default();
        let mut sums = sums(call, &stat, [input.start_time, input.end_time])?;
        if !is_ascending {
            sums.reverse();
        }
        if let Some((_, due)) = start.filter(|(first, _)| *first == number) {
            sums.retain(|(time, _)| if is_ascending { time.at >= due } else { time.at <= due });
        }
        let due = sums.get(room).map(|(time, _)| format!("{number}/{}", time.at.0));
        sums.truncate(room);
        room -= sums.len();
        let (timestamps, values) = sums.into_iter().map(|(at, sum)| (at, value_of(&stat.stat, sum))).unzip();
        let label = query.label.unwrap_or(stat.metric.metric_name);
        let status_code = if due.is_some() { "PartialData" } else { "Complete" }.to_owned();
        output.metric_data_results.push(MetricDataResult { id: query.id, label, timestamps, values, status_code });
        if let Some(due) = due {
            output.next_token = Some(token::<GetMetricData>(call, &due)?);
            break;
        }
    }
    Ok(output)
}
