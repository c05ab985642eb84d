use flotilla_aws::{ecr::*, validate::InvalidParameter};
use flotilla_base::RequestId;
use flotilla_oci::{Digest, Name};
use flotilla_registry::document::Destination;
use flotilla_service::BackfillResult;
use flotilla_state::{Backfill, BackfillStatus};

use super::{Call, Failure, code, stored_destination};
use crate::aws::page::{Page, invalid_token};

/// Default number of backfills per page, the same as in AWS.
const DEFAULT_PAGE_SIZE: i64 = 25;

pub(super) async fn start(
    call: Call<'_>,
    input: StartReplicationBackfillInput,
) -> Result<ReplicationBackfillOutput, Failure> {
    let account = call.registry(input.registry_id.as_deref())?;
    let destination = stored_destination(&input.destination.unwrap_or_default());
    let started = call.services().replications.start_backfill(call.permit, destination).await?;
    Ok(output(account, &started))
}

pub(super) async fn stop(
    call: Call<'_>,
    input: StopReplicationBackfillInput,
) -> Result<ReplicationBackfillOutput, Failure> {
    let account = call.registry(input.registry_id.as_deref())?;
    let stopped =
        call.services().replications.stop_backfill(call.permit, number(&input.replication_backfill_id)).await?;
    Ok(output(account, &stopped))
}

pub(super) async fn describe(
    call: Call<'_>,
    input: DescribeReplicationBackfillResultsInput,
) -> Result<DescribeReplicationBackfillResultsOutput, Failure> {
    let account = call.registry(input.registry_id.as_deref())?;
    let page = Page::read::<DescribeReplicationBackfillResults>(call, input.next_token.as_deref(), input.max_results)?;
    let after = page.after.as_deref().map(position).transpose()?;
    let replications = &call.services().replications;
    let backfill = replications.backfill(call.permit, number(&input.replication_backfill_id)).await?;
    let backfill = replications.visible_part(call.permit, backfill).await?;
    let failed = input.result_status_filter.map(|status| status == "FAILED");
    let mut results = match backfill.is_finished() {
        true => replications.results(call.permit, backfill.number, failed, after, page.fetch_count()).await?,
        false => Vec::new(),
    };
    let key = |result: &BackfillResult| format!("{} {}", result.repository, result.digest);
    let next_token = page.truncate::<DescribeReplicationBackfillResults, _>(call, &mut results, key)?;
    let visibility = call.services().access.visibility(call.permit)?;
    results.retain(|result| visibility.shows(&result.repository));
    let ReplicationBackfillSummary { destination, status, started_at, failure_code, progress, ended_at, .. } =
        summary(&account, &backfill);
    Ok(DescribeReplicationBackfillResultsOutput {
        registry_id: account,
        replication_backfill_id: id(backfill.number),
        destination,
        status,
        results: results.into_iter().map(result).collect(),
        started_at,
        failure_code,
        progress,
        ended_at,
        next_token,
    })
}

pub(super) async fn list(
    call: Call<'_>,
    input: ListReplicationBackfillsInput,
) -> Result<ListReplicationBackfillsOutput, Failure> {
    let registry_id = call.registry(input.registry_id.as_deref())?;
    let limit = input.max_results.unwrap_or(DEFAULT_PAGE_SIZE);
    let page = Page::read::<ListReplicationBackfills>(call, input.next_token.as_deref(), Some(limit))?;
    let before: Option<u64> =
        page.after.as_ref().map(|number| number.parse()).transpose().map_err(|_| invalid_token())?;
    let mut backfills = call.services().replications.backfills(call.permit)?;
    backfills.retain(|backfill| before.is_none_or(|before| backfill.number < before));
    let next_token =
        page.truncate::<ListReplicationBackfills, _>(call, &mut backfills, |backfill| backfill.number.to_string())?;
    let mut summaries = Vec::new();
    for backfill in backfills {
        let backfill = call.services().replications.visible_part(call.permit, backfill).await?;
        summaries.push(summary(&registry_id, &backfill));
    }
    Ok(ListReplicationBackfillsOutput { registry_id, backfills: summaries, next_token })
}

/// Formats a backfill's number as a UUID, because AWS clients expect the id to be one.
fn id(number: u64) -> String {
    RequestId(number.into()).to_string()
}

/// Parses a backfill id. An invalid id gives 0, which no backfill has.
fn number(id: &str) -> u64 {
    let number = u128::from_str_radix(&id.replace('-', ""), 16).unwrap_or_default();
    u64::try_from(number).unwrap_or_default()
}

fn position(key: &str) -> Result<(Name, Digest), InvalidParameter> {
    let (name, digest) = key.split_once(' ').ok_or_else(invalid_token)?;
    Ok((name.parse().map_err(|_| invalid_token())?, digest.parse().map_err(|_| invalid_token())?))
}

fn destination(account: &str, backfill: &Backfill) -> ReplicationDestination {
    match Destination::from_queue_name(&backfill.region) {
        Some(remote) => super::destination(&remote),
        None => ReplicationDestination { region: backfill.region.clone(), registry_id: account.to_owned() },
    }
}

fn status(backfill: &Backfill) -> String {
    match backfill.status {
        BackfillStatus::Preparing => "PREPARING",
        BackfillStatus::InProgress => "IN_PROGRESS",
        BackfillStatus::Stopping => "STOPPING",
        BackfillStatus::Complete => "COMPLETE",
        BackfillStatus::Failed => "FAILED",
        BackfillStatus::Stopped => "STOPPED",
    }
    .to_owned()
}

fn output(registry_id: String, backfill: &Backfill) -> ReplicationBackfillOutput {
    ReplicationBackfillOutput {
        replication_backfill_id: id(backfill.number),
        destination: destination(&registry_id, backfill),
        status: status(backfill),
        started_at: backfill.started_at.seconds(),
        registry_id,
    }
}

fn summary(account: &str, backfill: &Backfill) -> ReplicationBackfillSummary {
    let failure_codes: Vec<String> = backfill.failures.iter().copied().map(code).collect();
    let is_counted = backfill.status != BackfillStatus::Preparing;
    ReplicationBackfillSummary {
        replication_backfill_id: id(backfill.number),
        destination: destination(account, backfill),
        status: status(backfill),
        started_at: backfill.started_at.seconds(),
        failure_code: failure_codes.first().filter(|_| backfill.status == BackfillStatus::Failed).cloned(),
        progress: is_counted.then_some(ReplicationBackfillProgress {
            total_replication_count: backfill.total,
            completed_replication_count: backfill.completed,
            failed_replication_count: backfill.failed,
            failure_codes,
        }),
        ended_at: backfill.ended_at.map(|at| at.seconds()),
    }
}

fn result(result: BackfillResult) -> ReplicationBackfillResult {
    ReplicationBackfillResult {
        repository_name: result.repository.to_string(),
        image_id: ImageIdentifier { image_digest: Some(result.digest.to_string()), image_tag: None },
        status: if result.failure.is_some() { "FAILED" } else { "COMPLETE" }.to_owned(),
        failure_code: result.failure.map(code),
        sub_image_failure_codes: None,
    }
}
