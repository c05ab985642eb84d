//! The findings that a gate accepts. A form writes the gate's settings and its other acceptances back unchanged.

use flotilla_base::Timestamp;

use super::{PATH, gate_url, named_gate, page_below_gate, put, resource};
use crate::pages::prelude::*;

const IDS: &str = "id";
const ONLY_IN: &str = "repositoryName";
const EXPIRES: &str = "expiresAt";

/// Returns the card that lists a gate's acceptances.
pub(super) fn list(cx: &Context<'_>, gate: &ScanGate) -> Html {
    let scope = &gate.repository_name;
    let may_change = cx.allows::<PutScanGate>(resource(scope));
    let rows = gate.acceptances.iter().flatten().map(|acceptance| {
        let only_in = acceptance.repository_name.as_deref().unwrap_or_default();
        let to =
            |page: &str| url(&format!("{PATH}{page}"), &[("scope", scope), ("id", &acceptance.id), ("in", only_in)]);
        let actions = || button(Tone::Plain, "Edit", &to("/accept")) + button(Tone::Bad, "Revoke", &to("/revoke"));
        let expires_at = acceptance.expires_at.as_deref().and_then(Timestamp::from_rfc3339);
        let expiry = |at| exact_time(at) + (at <= cx.request.now).then(|| badge(Tone::Warning, "Expired"));
        [
            text(&acceptance.id) + acceptance.reason.as_ref().map(detail),
            text(only_in).or("All of the gate"),
            expires_at.map_or_else(|| muted("Never"), expiry),
            if may_change { actions() } else { Html::default() },
        ]
    });
    let table = table(["Finding", "Repository", "Expires (UTC)", "Actions"], rows, "This gate accepts no findings.");
    let add = may_change.then(|| button(Tone::Plain, "Accept a finding", &gate_url("/accept", scope)));
    card("Accepted findings", add, table)
}

/// Removes the acceptance that the URL names, and returns it.
fn take_named(cx: &Context<'_>, accepted: &mut Vec<GateAcceptance>) -> Result<GateAcceptance, ApiError> {
    let is_named = |it: &GateAcceptance| it.id == cx.query.get("id") && it.repository_name == cx.query.optional("in");
    let gone = || ApiError::new(ErrorCode::RESOURCE_NOT_FOUND, "The gate does not accept this finding any more.");
    let at = accepted.iter().position(is_named).ok_or_else(gone)?;
    Ok(accepted.remove(at))
}

fn fields(scope: &str, old: Option<&GateAcceptance>) -> Vec<Field> {
    let shown = old.cloned().unwrap_or_default();
    let identifying = |field: Field| if old.is_some() { field.fixed() } else { field };
    let ids = Field::text(IDS, "Vulnerabilities").value(&shown.id).help(
        "Ids such as `CVE-2023-4911`, with commas between them. `unsupported` accepts images that Trivy cannot check.",
    );
    let has_repository = ScanGate::is_prefix(scope) || shown.repository_name.is_some();
    let only_in = Field::text(ONLY_IN, "Only in this repository")
        .value(shown.repository_name.unwrap_or_default())
        .help("If this is empty, the acceptance holds in all repositories of the gate.");
    let reason =
        Field::text("reason", "Reason").value(shown.reason.unwrap_or_default()).help("The finding shows this text.");
    let expires = Field::text(EXPIRES, "Expires").value(shown.expires_at.unwrap_or_default()).help(
        "A date such as `2027-01-31`, or a time such as `2027-01-31T12:00:00Z`. If this is empty, it never does.",
    );
    let all = [Some(identifying(ids)), has_repository.then(|| identifying(only_in)), Some(reason), Some(expires)];
    all.into_iter().flatten().collect()
}

/// Returns the typed time in the API's form. A date stands for its start in UTC.
fn expiry(cx: &Context<'_>, form: &mut Form<'_>) -> Option<String> {
    let typed = form.optional(EXPIRES)?;
    let time = Timestamp::from_rfc3339(&typed).or_else(|| Timestamp::from_rfc3339(&format!("{typed}T00:00:00Z")));
    match time {
        None => form.refuse(EXPIRES, "This must be a date such as 2027-01-31."),
        Some(time) if time <= cx.request.now => form.refuse(EXPIRES, "This must be in the future."),
        Some(_) => {}
    }
    Some(time.map_or(typed, Timestamp::to_rfc3339))
}

/// Accepts findings, or changes the acceptance that the URL names.
pub(crate) async fn accept(cx: &Context<'_>) -> Reply {
    let mut gate = named_gate(cx).await?;
    let (scope, mut accepted) = (gate.repository_name.clone(), gate.acceptances.take().unwrap_or_default());
    let old = cx.query.optional("id").map(|_| take_named(cx, &mut accepted)).transpose()?;
    let (title, submit) =
        if old.is_some() { ("Edit an accepted finding", "Save") } else { ("Accept a finding", "Accept") };
    let mut form = Form::new(cx, submit, fields(&scope, old.as_ref()));
    let (reason, repository_name, expires_at) =
        (form.optional("reason"), form.optional(ONLY_IN), expiry(cx, &mut form));
    let mut ids: Vec<String> = form.list(IDS).iter().map(|id| id.to_uppercase()).collect();
    ids.sort();
    ids.dedup();
    if ids.is_empty() {
        form.refuse(IDS, "This field is required.");
    }
    if old.is_none() && scope != "ROOT" && repository_name.as_ref().is_some_and(|name| !name.starts_with(&scope)) {
        form.refuse(ONLY_IN, &format!("This must be a repository's full name, which begins with {scope}"));
    }
    if let Some(known) = accepted.iter().find(|it| ids.contains(&it.id) && it.repository_name == repository_name) {
        form.refuse(IDS, &format!("{} is accepted already. Edit it on the gate's page.", known.id));
    }
    let options = [("reason", &reason), ("expires", &expires_at), ("in", &repository_name)];
    let options = options.into_iter().filter_map(|(name, value)| Some(format!("--{name}={}", value.as_ref()?)));
    let options: Vec<String> = [format!("--accept={}", ids.join(","))].into_iter().chain(options).collect();
    let details = GateAcceptance { id: String::new(), reason, expires_at, repository_name };
    accepted.extend(ids.into_iter().map(|id| GateAcceptance { id, ..details.clone() }));
    let step = put(cx, ScanGate { acceptances: Some(accepted), ..gate }, &options);
    form.finish(page_below_gate(cx, title, &scope), vec![step], &gate_url("/edit", &scope), "saved").await
}

pub(crate) async fn revoke(cx: &Context<'_>) -> Reply {
    let mut gate = named_gate(cx).await?;
    let (scope, mut accepted) = (gate.repository_name.clone(), gate.acceptances.take().unwrap_or_default());
    let GateAcceptance { id, repository_name, .. } = take_named(cx, &mut accepted)?;
    let mut options = vec![format!("--revoke={id}")];
    let warning = if let Some(name) = repository_name {
        options.push(format!("--in={name}"));
        format!("This revokes the acceptance of `{id}` in `{name}`.")
    } else {
        // The command does the same.
        accepted.retain(|other| other.id != id);
        format!(
            "`{id}` will count again in all repositories of this gate, even in those with an acceptance of their own."
        )
    };
    let step = put(cx, ScanGate { acceptances: Some(accepted), ..gate }, &options);
    let (form, page) =
        (Form::confirm(cx, "Revoke", &warning, Vec::new()), page_below_gate(cx, "Revoke an acceptance", &scope));
    form.finish(page, vec![step], &gate_url("/edit", &scope), "saved").await
}
