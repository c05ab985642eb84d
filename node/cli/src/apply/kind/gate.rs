mod signers;

use std::collections::BTreeMap;

use flotilla_aws::{
    flotilla::{
        DeleteScanGate, DeleteScanGateInput, GateAcceptance, ListScanGates, ListScanGatesInput, PutScanGate, ScanGate,
    },
    validate::InvalidParameter,
};
use flotilla_base::Timestamp;

use super::{
    super::property::{Change, Default, Shape, property},
    *,
};

const ACCEPTANCE: Shape = Shape::Record(&[
    ("Id", Shape::Text),
    ("Reason", Shape::Text),
    ("ExpiresAt", Shape::Text),
    ("RepositoryName", Shape::Text),
]);

pub(in crate::apply) static KIND: ResourceKind = ResourceKind {
    name: "Flotilla::Registry::Gate",
    properties: &[
        property("Scope", Shape::Text, Change::Replaces),
        property("Severity", Shape::Text, Change::InPlace),
        property("RefuseUnchecked", Shape::Flag, Change::InPlace).or(Default::Json("true")),
        property("IgnoreUnfixed", Shape::Flag, Change::InPlace).or(Default::Json("false")),
        property("ReportOnly", Shape::Flag, Change::InPlace).or(Default::Json("false")),
        property("Acceptances", Shape::Set(&ACCEPTANCE), Change::InPlace),
        // A template from before there were signers must not remove those that were added by hand.
        property("Signers", Shape::Set(&signers::SIGNER), Change::InPlace).or(Default::Anything),
        property("TrustedRoot", Shape::Document, Change::InPlace).or(Default::Anything),
        property("ReportUnsigned", Shape::Flag, Change::InPlace).or(Default::Json("false")),
    ],
    identity: Identity::Named("Scope"),
    attributes: &["Ref"],
    handler: &Gates,
};

struct Gates;

impl ResourceHandler for Gates {
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, LiveResource>> {
        Box::pin(async {
            let gates = session.call_all::<ListScanGates>(ListScanGatesInput { next_token: None }).await?.gates;
            let live = |gate: &ScanGate| LiveResource {
                properties: properties(gate).into_iter().chain(signers::live_properties(gate)).collect(),
                attributes: only_ref(&gate.repository_name),
            };
            Ok(gates.iter().map(|gate| (gate.repository_name.clone(), live(gate))).collect())
        })
    }

    fn fetch_details<'a>(
        &'a self,
        _: &'a Session,
        wanted: &'a Properties,
        live: &'a mut LiveResource,
    ) -> Pending<'a, ()> {
        if let Some(spelled) =
            wanted.get("Acceptances").filter(|_| acceptances(wanted) == acceptances(&live.properties))
        {
            live.properties.insert("Acceptances".to_owned(), spelled.clone());
        }
        // A gate without a severity has this switch off, whatever its default is.
        if text(wanted, "Severity").as_deref() == Some(ScanGate::NO_SEVERITY) && !wanted.contains_key("RefuseUnchecked")
        {
            live.properties.insert("RefuseUnchecked".to_owned(), true.into());
        }
        signers::spell_as_wanted(wanted, &mut live.properties);
        Box::pin(async { Ok(()) })
    }

    fn check(&self, id: &str, wanted: &Properties) -> Checked {
        let gate = input(id, wanted);
        // Without this rule, a forgotten `Severity` would silently remove the gate's check of findings.
        if gate.severity.is_empty() {
            return Err(InvalidParameter::new(
                "Severity",
                "must be given; NONE leaves only the demand for a signature",
            ));
        }
        signers::check(wanted)?;
        PutScanGate::check(&gate)
    }

    fn create<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move { session.call::<PutScanGate>(&input(id, wanted)).await.map(|_| only_ref(id)) })
    }

    fn update<'a>(&'a self, session: &'a Session, change: Update<'a>) -> Pending<'a, ()> {
        let mut wanted = change.wanted.clone();
        // The node takes `ReportUnsigned` only together with the signers.
        if let Some(stored) = change.live.properties.get("Signers").filter(|_| change.touches(&["ReportUnsigned"])) {
            wanted.entry("Signers").or_insert_with(|| stored.clone());
        }
        Box::pin(async move { self.create(session, change.id, &wanted).await.map(drop) })
    }

    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, _: bool) -> Pending<'a, ()> {
        Box::pin(async move { session.call::<DeleteScanGate>(&DeleteScanGateInput::whole(id)).await.map(drop) })
    }
}

fn input(scope: &str, wanted: &Properties) -> ScanGate {
    let severity = text(wanted, "Severity").unwrap_or_default();
    ScanGate {
        repository_name: scope.to_owned(),
        acceptances: Some(acceptances(wanted)),
        refuse_unchecked: member(wanted, "RefuseUnchecked").or(Some(severity != ScanGate::NO_SEVERITY)),
        ignore_unfixed: member(wanted, "IgnoreUnfixed").or(Some(false)),
        report_only: member(wanted, "ReportOnly").or(Some(false)),
        signatures: signers::demand(wanted),
        severity,
        ..ScanGate::default()
    }
}

/// Returns the acceptances in one order, and with their ids and times as a node spells them.
fn acceptances(properties: &Properties) -> Vec<GateAcceptance> {
    let mut acceptances: Vec<GateAcceptance> = member(properties, "Acceptances").unwrap_or_default();
    for GateAcceptance { id, expires_at, .. } in &mut acceptances {
        id.make_ascii_uppercase();
        *expires_at = expires_at.take().map(|at| Timestamp::from_rfc3339(&at).map_or(at, Timestamp::to_rfc3339));
    }
    acceptances.sort_by(|a, b| (&a.id, &a.repository_name).cmp(&(&b.id, &b.repository_name)));
    acceptances
}
