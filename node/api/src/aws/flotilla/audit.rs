use flotilla_aws::{
    flotilla::{AuditRecord, ListAuditRecords, ListAuditRecordsInput, ListAuditRecordsOutput},
    validate::InvalidParameter,
};
use flotilla_base::Timestamp;
use flotilla_registry::access::{Action, PrincipalArn, Resource};
use flotilla_service::{self as service, AuditPage, AuditPosition, AuditQuery};

use crate::aws::{
    Call, Failure, Handle,
    page::{Page, invalid_token, token},
};

/// The numbers of further records that a call reads while those that the caller may see do not fill its page.
const FURTHER_READS: [usize; 3] = [1_000; 3];

impl Handle for ListAuditRecords {
    const ACTION: Action = Action("flotilla:ListAuditRecords");

    fn resource(_: &ListAuditRecordsInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: ListAuditRecordsInput) -> Result<ListAuditRecordsOutput, Failure> {
        let page = Page::read::<Self>(call, input.next_token.as_deref(), input.max_results)?;
        let after = page.after.as_deref().map(str::parse).transpose().map_err(|_| invalid_token())?;
        // Input validation bounds the value, so the conversion cannot overflow.
        let instant = |seconds: f64| Timestamp((seconds * 1000.0) as u64);
        let mut query = AuditQuery {
            principal: input.principal,
            action: input.action,
            resource: input.resource,
            since: input.since.map(instant),
            until: input.until.map(instant),
            denied: input.denied_only.unwrap_or(false),
            after,
            limit: 0,
        };
        let (visibility, mut found) = (call.services().access.visibility(call.permit)?, AuditPage::default());
        for count in [page.fetch_count()].into_iter().chain(FURTHER_READS) {
            query.limit = count as u64;
            let read = call.services().audit.list(call.permit, query.clone(), input.node.as_deref()).await?;
            query.after = read.records.last().filter(|_| read.records.len() == count).map(AuditPosition::of);
            let is_shown = |it: &service::AuditRecord| it.image().is_none_or(|image| visibility.shows_image(image));
            found.records.extend(read.records.into_iter().filter(is_shown));
            found.unreachable.extend(read.unreachable);
            found.with_losses.extend(read.with_losses);
            if query.after.is_none() || found.records.len() > page.limit() {
                break;
            }
        }
        found.unreachable.sort_unstable();
        found.unreachable.dedup();
        let position = |record: &service::AuditRecord| AuditPosition::of(record).to_string();
        let next_token = match page.truncate::<Self, _>(call, &mut found.records, position)? {
            None => query.after.map(|last_read| token::<Self>(call, &last_read.to_string())).transpose()?,
            full => full,
        };
        let page_start = next_token.as_ref().and(found.records.last()).map(|last| last.time).or(query.since);
        let removed_nodes =
            call.services().audit.removed_nodes(call.permit, page_start, query.until, input.node.as_deref());
        let account_id = call.app.account_id();
        let audit_records = found.records.into_iter().map(|record| shape(record, &account_id)).collect();
        let (nodes_not_heard, nodes_with_lost_records) = (found.unreachable, Vec::from_iter(found.with_losses));
        Ok(ListAuditRecordsOutput {
            audit_records,
            nodes_not_heard,
            removed_nodes,
            nodes_with_lost_records,
            next_token,
        })
    }
}

fn shape(record: service::AuditRecord, account_id: &str) -> AuditRecord {
    let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
    AuditRecord {
        time: record.time.seconds(),
        node_name: record.node,
        number: record.number,
        outcome: record.outcome.as_str().to_owned(),
        other_account_id: PrincipalArn(record.principal.clone()).other_account(account_id).map(str::to_owned),
        principal: non_empty(record.principal),
        access_key_id: record.access_key_id,
        action: non_empty(record.action),
        resource: non_empty(record.resource),
        source_ip: record.source_ip.map(|source| source.to_string()),
        request_id: record.request_id,
        count: record.count,
    }
}
