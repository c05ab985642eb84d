//! Gates and VEX documents.

mod signatures;

use std::collections::BTreeSet;

use flotilla_aws::{
    ecr::{DescribeImageScanFindings, ImageIdentifier, ImageInput},
    flotilla::*,
    json,
    validate::InvalidParameter,
};
use flotilla_base::Timestamp;
use flotilla_registry::{
    access::{Action, Resource},
    document::{Acceptance, FindingsCondition, Gate, GateCondition, ScanType, Vex},
    scan::Severity,
};
use flotilla_service::ObjectionKind;

use super::coverage::require_covered;
use crate::aws::{
    Call, Failure, Handle, OpenTo, calls, ecr::findings::scan_not_found, page::Page, repository, repository_resource,
};

calls! {
    "flotilla" registry {
        ListScanGates: list_gates,
        PutVexDocument: put_vex,
        DeleteVexDocument: delete_vex,
        ListVexDocuments: list_vex,
    } repository {}
}

/// Returns the resource on which a caller needs the permission for a gate. A prefix's gate belongs to the registry.
fn scope_resource(scope: &str) -> Result<Resource, InvalidParameter> {
    if ScanGate::is_prefix(scope) { Ok(Resource::Registry) } else { repository_resource(scope) }
}

impl Handle for PutScanGate {
    const ACTION: Action = Action("flotilla:PutScanGate");

    fn resource(input: &ScanGate) -> Result<Resource, InvalidParameter> {
        scope_resource(&input.repository_name)
    }

    async fn handle(call: Call<'_>, input: ScanGate) -> Result<ScanGate, Failure> {
        require_covered(call, Self::ACTION, &input.repository_name)?;
        let change = |stored| changed_gate(call, &input, stored);
        with_warnings(call, call.services().gates.update(call.permit, &input.repository_name, &change).await?)
    }
}

/// Returns the gate that a request makes of the `stored` one.
fn changed_gate(call: Call<'_>, input: &ScanGate, stored: Option<Gate>) -> Result<Gate, Failure> {
    if let Some(expected) = &input.expected_version {
        let shown = stored.clone().map(|gate| split_hidden(call, gate)).transpose()?;
        if shown.and_then(|(gate, _)| gate.version).unwrap_or_default() != *expected {
            return Err(Failure::outdated("gate"));
        }
    }
    let was_report_only = stored.as_ref().is_some_and(|gate| gate.is_report_only);
    let is_report_only = input.report_only.unwrap_or(was_report_only);
    let demand = stored.as_ref().and_then(Gate::signature);
    let demand = match &input.signatures {
        Some(given) => signatures::condition(given, demand, &call.app.account_id())?,
        None if is_report_only && !was_report_only && demand.is_some_and(|demand| !demand.is_report_only) => {
            let why = "would also let unsigned images pass, so the request must list the gate's signers";
            return Err(InvalidParameter::new("reportOnly", why).into());
        }
        None => demand.cloned(),
    };
    let findings = findings_condition(call, input, stored)?.map(GateCondition::Findings);
    let conditions: Vec<_> = findings.into_iter().chain(demand.map(GateCondition::Signature)).collect();
    if conditions.is_empty() {
        let why = "must not be NONE for a gate without signers; delete a gate to remove its last condition";
        return Err(InvalidParameter::new("severity", why).into());
    }
    Ok(Gate { scope: input.repository_name.clone(), is_report_only, conditions })
}

fn findings_condition(
    call: Call<'_>,
    input: &ScanGate,
    stored: Option<Gate>,
) -> Result<Option<FindingsCondition>, Failure> {
    if !input.checks_findings() {
        return Ok(None);
    }
    let stored = stored.filter(|gate| gate.findings().is_some());
    let (stored, hidden) = stored.map(|gate| split_hidden(call, gate)).transpose()?.unwrap_or_default();
    // The caller could not read the hidden acceptances, so leaving them out does not revoke them.
    let mut accepted = acceptances(input, &stored)?;
    for kept in hidden {
        if !accepted.iter().any(|given| given.id == kept.id && given.repository == kept.repository) {
            accepted.push(kept);
        }
    }
    accepted.sort_by(|a, b| a.id.cmp(&b.id));
    let is_prefix = ScanGate::is_prefix(&input.repository_name);
    Ok(Some(FindingsCondition {
        severity: Severity::from_name(&input.severity).unwrap_or_default(),
        refuses_unchecked: input.refuse_unchecked.or(stored.refuse_unchecked).unwrap_or(is_prefix),
        ignores_unfixed: input.ignore_unfixed.or(stored.ignore_unfixed).unwrap_or_default(),
        accepted,
    }))
}

fn with_warnings(call: Call<'_>, gate: Gate) -> Result<ScanGate, Failure> {
    let warnings = call.services().gates.warnings(call.permit, &gate, &call.app.account_id());
    Ok(ScanGate { warnings: Some(warnings), ..split_hidden(call, gate)?.0 })
}

impl Handle for GetScanGate {
    const ACTION: Action = Action("flotilla:GetScanGate");

    fn resource(input: &ScanGateInput) -> Result<Resource, InvalidParameter> {
        scope_resource(&input.repository_name)
    }

    async fn handle(call: Call<'_>, input: ScanGateInput) -> Result<ScanGate, Failure> {
        with_warnings(call, call.services().gates.get(call.permit, &input.repository_name).await?)
    }
}

impl Handle for DeleteScanGate {
    const ACTION: Action = Action("flotilla:DeleteScanGate");

    fn resource(input: &DeleteScanGateInput) -> Result<Resource, InvalidParameter> {
        scope_resource(&input.repository_name)
    }

    async fn handle(call: Call<'_>, input: DeleteScanGateInput) -> Result<ScanGate, Failure> {
        require_covered(call, Self::ACTION, &input.repository_name)?;
        let including_signatures = input.including_signatures == Some(true);
        let deleted = call.services().gates.delete(call.permit, &input.repository_name, including_signatures).await?;
        Ok(split_hidden(call, deleted)?.0)
    }
}

impl Handle for CheckFindings {
    const ACTION: Action = Action("flotilla:CheckFindings");
    const OPEN_TO: OpenTo = OpenTo::HoldersOf(DescribeImageScanFindings::ACTION);

    fn resource(input: &CheckFindingsInput) -> Result<Resource, InvalidParameter> {
        repository_resource(&input.repository_name)
    }

    async fn handle(call: Call<'_>, input: CheckFindingsInput) -> Result<CheckFindingsOutput, Failure> {
        let image_id = Some(ImageIdentifier { image_digest: Some(input.image_digest), image_tag: None });
        let image =
            call.image(ImageInput { repository_name: input.repository_name, image_id, registry_id: None }).await?;
        let (name, digest, services) = (&image.repository, &image.digest, call.services());
        // This also fails if the repository's key closes it.
        let status = services.scans.current_status(call.permit, name, digest).await?;
        let status = status.ok_or_else(|| scan_not_found(&image, &image.id))?;
        let severity = Severity::from_name(&input.severity).unwrap_or_default();
        let (failure, decision) = services.gates.check(call.permit, name, digest, severity).await?;
        let incomplete = (!status.is_complete()).then_some(status.description);
        Ok(CheckFindingsOutput {
            pending: failure.as_ref().is_some_and(|failure| failure.kind == ObjectionKind::Pending),
            failure: failure.map(|failure| failure.reason).or(incomplete),
            gate_objection: decision.refusal.or(decision.report).map(|objection| objection.reason),
        })
    }
}

async fn list_gates(call: Call<'_>, input: ListScanGatesInput) -> Result<ListScanGatesOutput, Failure> {
    let page = Page::read::<ListScanGates>(call, input.next_token.as_deref(), None)?;
    let visibility = call.services().access.visibility(call.permit)?;
    let gates = call.services().gates.list(call.permit, page.after.as_deref(), usize::MAX).into_iter();
    let mut gates: Vec<Gate> = gates.filter(|gate| visibility.shows_image(&gate.scope)).collect();
    let next_token = page.truncate::<ListScanGates, _>(call, &mut gates, |gate| gate.scope.clone())?;
    let gates = gates.into_iter().map(|gate| Ok(split_hidden(call, gate)?.0)).collect::<Result<_, Failure>>()?;
    Ok(ListScanGatesOutput { gates, next_token })
}

/// Returns a gate as the caller may see it, and its acceptances in the repositories that a policy denies the caller.
fn split_hidden(call: Call<'_>, mut gate: Gate) -> Result<(ScanGate, Vec<Acceptance>), Failure> {
    let (visibility, mut hidden) = (call.services().access.visibility(call.permit)?, Vec::new());
    let scope = gate.scope.clone();
    let is_hidden = |acceptance: &mut Acceptance| {
        acceptance.repository.as_ref().is_some_and(|name| name.as_str() != scope && !visibility.shows(name))
    };
    if let Some(condition) = gate.findings_mut() {
        hidden.extend(condition.accepted.extract_if(.., is_hidden));
    }
    Ok((gate_shape(&gate), hidden))
}

/// Combines the accepted ids of `input` with their details, as [`ScanGate`] describes.
fn acceptances(input: &ScanGate, stored: &ScanGate) -> Result<Vec<Acceptance>, InvalidParameter> {
    let ids: BTreeSet<String> = match &input.accepted_vulnerabilities {
        Some(ids) => ids.iter().map(|id| id.to_uppercase()).collect(),
        None => input.acceptances.iter().flatten().map(|given| given.id.to_uppercase()).collect(),
    };
    let details = input.acceptances.as_deref().or(stored.acceptances.as_deref()).unwrap_or_default();
    let mut accepted: Vec<Acceptance> = Vec::new();
    for id in ids {
        for given in details.iter().filter(|given| given.id.eq_ignore_ascii_case(&id)) {
            let only = given.repository_name.as_deref().map(|name| repository("acceptances.repositoryName", name));
            accepted.push(Acceptance {
                id: id.clone(),
                repository: only.transpose()?,
                reason: given.reason.clone(),
                expires_at: given.expires_at.as_deref().and_then(Timestamp::from_rfc3339),
            });
        }
        if accepted.last().is_none_or(|last| last.id != id) {
            accepted.push(Acceptance { id, ..Acceptance::default() });
        }
    }
    Ok(accepted)
}

pub(super) fn gate_shape(gate: &Gate) -> ScanGate {
    let condition = gate.findings().cloned().unwrap_or_default();
    let mut ids: Vec<String> = condition.accepted.iter().map(|acceptance| acceptance.id.clone()).collect();
    ids.dedup();
    let acceptances = condition.accepted.into_iter().map(|acceptance| GateAcceptance {
        id: acceptance.id,
        reason: acceptance.reason,
        expires_at: acceptance.expires_at.map(Timestamp::to_rfc3339),
        repository_name: acceptance.repository.map(|name| name.to_string()),
    });
    let shape = ScanGate {
        repository_name: gate.scope.clone(),
        severity: gate.findings().map_or(ScanGate::NO_SEVERITY, |it| it.severity.name(ScanType::Basic)).to_owned(),
        accepted_vulnerabilities: Some(ids),
        acceptances: Some(acceptances.collect()),
        refuse_unchecked: Some(condition.refuses_unchecked),
        ignore_unfixed: Some(condition.ignores_unfixed),
        report_only: Some(gate.is_report_only),
        signatures: gate.signature().map(signatures::shape),
        ..ScanGate::default()
    };
    ScanGate { version: Some(hex::encode(&blake3::hash(&json::encode(&shape)).as_bytes()[..16])), ..shape }
}

async fn put_vex(call: Call<'_>, input: PutVexDocumentInput) -> Result<VexDocument, Failure> {
    let vex = Vex::parse(input.name, &input.document).map_err(|why| InvalidParameter::new("document", why))?;
    call.services().gates.put_vex(call.permit, vex.clone()).await?;
    Ok(vex_shape(vex))
}

async fn delete_vex(call: Call<'_>, input: VexDocumentInput) -> Result<VexDocument, Failure> {
    Ok(vex_shape(call.services().configuration.delete(call.permit, &input.name).await?))
}

async fn list_vex(call: Call<'_>, _: ListVexDocumentsInput) -> Result<ListVexDocumentsOutput, Failure> {
    let documents = call.services().configuration.list(call.permit, None, usize::MAX);
    Ok(ListVexDocumentsOutput { documents: documents.into_iter().map(vex_shape).collect() })
}

fn vex_shape(vex: Vex) -> VexDocument {
    let vulnerabilities = vex.statements.into_iter().filter_map(|statement| statement.ids.into_iter().next());
    VexDocument { name: vex.name, vulnerabilities: vulnerabilities.collect() }
}
