//! The signers that a gate trusts. A form writes the gate's settings and its other signers back unchanged.

use flotilla_base::terminal;

use super::{PATH, gate_url, named_gate, page_below_gate, put, resource};
use crate::pages::{prelude::*, signing::profiles};

const KIND: &str = "signerKind";
const PROFILE: &str = "profileName";
const KEY: &str = "publicKey";
const AUTHORITY: &str = "certificateAuthority";
const ISSUER: &str = "issuer";
const SUBJECT: &str = "subject";
const ROOT: &str = "trustedRoot";
/// A command cannot hold the content of a file, so it has stand-ins such as this one.
const ROOT_OPTION: &str = "--trusted-root=YOUR_ROOT_FILE";

fn description(signer: &GateSigner) -> &str {
    signer.description.as_deref().unwrap_or_default()
}

/// Says in a table's cell what a gate does with unsigned images, and whom it trusts.
pub(super) fn summary(gate: &ScanGate) -> Html {
    const SHOWN: usize = 3;
    let Some(demand) = &gate.signatures else { return Html::default() };
    let only_reports = [gate.report_only, demand.report_only].contains(&Some(true));
    let names = demand.signers.iter().take(SHOWN).map(|signer| detail(terminal::escape(description(signer))));
    let more = (demand.signers.len() > SHOWN).then(|| detail(format!("and {} more", demand.signers.len() - SHOWN)));
    (if only_reports { badge(Tone::Warning, "Only reported") } else { text("Required") })
        + names.collect::<Html>()
        + more
}

/// Returns the card that lists a gate's signers.
pub(super) fn list(cx: &Context<'_>, gate: &ScanGate) -> Html {
    let scope = &gate.repository_name;
    let may_change = cx.allows::<PutScanGate>(resource(scope));
    // A gate needs a condition, so its last one goes with the gate.
    let may_remove = may_change && (gate.checks_findings() || gate.signers().len() > 1);
    let rows = gate.signers().iter().map(|signer| {
        let (kind, name) = match signer {
            GateSigner { profile_name: Some(name), .. } => ("Signing profile", Some(profiles::name_link(cx, name))),
            GateSigner { public_key: Some(_), .. } => ("Public key", None),
            GateSigner { certificate_authority: Some(_), .. } => ("Certificate authority", None),
            _ => ("Keyless identity", None),
        };
        let remove = url(&format!("{PATH}/signers/remove"), &[("scope", scope), ("signer", description(signer))]);
        [
            name.unwrap_or_else(|| text(terminal::escape(description(signer)))),
            text(kind),
            if may_remove { button(Tone::Bad, "Remove", &remove) } else { Html::default() },
        ]
    });
    let table = table(["Signer", "Type", "Actions"], rows, "This gate demands no signature.");
    let root = (may_change && stored_root(gate).is_some())
        .then(|| button(Tone::Plain, "Edit trusted root", &gate_url("/signers/root", scope)));
    let add = may_change.then(|| button(Tone::Plain, "Add signer", &gate_url("/signers/add", scope)));
    card("Trusted signers", Html::default() + root + add, table)
}

fn stored_root(gate: &ScanGate) -> Option<&str> {
    gate.signatures.as_ref()?.trusted_root.as_deref()
}

/// Returns the fields that describe one signer. For a new gate, which need not have a signer, `gate` is `None`.
pub(super) async fn fields(cx: &Context<'_>, gate: Option<&ScanGate>) -> Result<Vec<Field>, ApiError> {
    let kinds = [
        Choice::new(PROFILE, "A signing profile").help("A key of this registry's managed signing."),
        Choice::new(KEY, "A public key").help("For signatures that you make with cosign and your own key."),
        Choice::new(AUTHORITY, "A certificate authority").help("For the holders of its code signing certificates."),
        Choice::new(ISSUER, "A keyless identity").help("For a person or a workflow that signs through Sigstore."),
    ];
    let nobody = gate.is_none().then(|| Choice::new("", "No signature is needed"));
    let kind = Field::new(KIND, "Trust signatures by", Control::Radios(nobody.into_iter().chain(kinds).collect()));
    let known = profiles::all(cx).await?.into_iter().flatten().filter(|profile| profile.status != profiles::REVOKED);
    let known: Vec<_> = known.map(|profile| Choice::new(&profile.profile_name, &profile.profile_name)).collect();
    let root_help = match gate.and_then(stored_root) {
        Some(_) => "If this is empty, the gate keeps its trusted root. A new one holds for all its keyless identities.",
        None => "The content of Sigstore's `trusted_root.json`. Signatures are verified against it, offline.",
    };
    Ok(vec![
        kind.value(if gate.is_some() { PROFILE } else { "" }),
        Field::new(PROFILE, "Profile name", if known.is_empty() { Control::Text } else { Control::Select(known) })
            .shown_if("if-profile"),
        Field::new(KEY, "Public key (PEM)", Control::Lines(5)).help("The content of `cosign.pub`.").shown_if("if-key"),
        Field::new(AUTHORITY, "Certificates of the authority (PEM)", Control::Lines(8)).shown_if("if-authority"),
        Field::text(ISSUER, "Issuer").placeholder("https://token.actions.githubusercontent.com").shown_if("if-keyless"),
        Field::text(SUBJECT, "Subject")
            .help(
                "A keyless identity's email address or URL, or the subject of a holder's certificate. `*` stands for \
                 any text. With an authority, an empty subject trusts every holder.",
            )
            .shown_if("if-subject"),
        Field::new(ROOT, "Trusted root (JSON)", Control::Lines(6)).help(root_help).shown_if("if-keyless"),
    ])
}

/// Adds the signer that [`fields`] describe to `gate`, and returns the options of the command that does the same.
pub(super) fn add_typed(form: &mut Form<'_>, gate: &mut ScanGate) -> Vec<String> {
    let kind = form.get(KIND).to_owned();
    let required: &[&str] = match kind.as_str() {
        PROFILE | KEY | AUTHORITY => &[&kind],
        ISSUER if stored_root(gate).is_some() => &[ISSUER, SUBJECT],
        ISSUER => &[ISSUER, SUBJECT, ROOT],
        _ => return Vec::new(),
    };
    for name in required {
        if !form.is_on(name) && !form.has_error(name) {
            form.refuse(name, "This field is required.");
        }
    }
    // The fields of the other kinds are hidden, but may still have values.
    let only_for = |name: &str, kinds: &[&str]| form.optional(name).filter(|_| kinds.contains(&kind.as_str()));
    let signer = GateSigner {
        profile_name: only_for(PROFILE, &[PROFILE]),
        public_key: only_for(KEY, &[KEY]),
        certificate_authority: only_for(AUTHORITY, &[AUTHORITY]),
        issuer: only_for(ISSUER, &[ISSUER]),
        subject: only_for(SUBJECT, &[AUTHORITY, ISSUER]),
        description: None,
    };
    let (root, subject) = (only_for(ROOT, &[ISSUER]), form.get(SUBJECT));
    let (main, extra) = match kind.as_str() {
        PROFILE => (format!("--signed-by-profile={}", form.get(PROFILE)), None),
        KEY => ("--signed-by-key=YOUR_KEY_FILE".to_owned(), None),
        AUTHORITY => {
            let subject = (!subject.is_empty()).then(|| format!("--subject={subject}"));
            ("--signed-by-authority=YOUR_CERTIFICATE_FILE".to_owned(), subject)
        }
        _ => (format!("--signed-by-identity={subject}"), Some(format!("--issuer={}", form.get(ISSUER)))),
    };
    let options = [main].into_iter().chain(extra).chain(root.is_some().then(|| ROOT_OPTION.to_owned())).collect();
    let demand = gate.signatures.get_or_insert_default();
    demand.signers.push(signer);
    demand.trusted_root = root.or(demand.trusted_root.take());
    options
}

pub(crate) async fn add(cx: &Context<'_>) -> Reply {
    let mut gate = named_gate(cx).await?;
    let scope = gate.repository_name.clone();
    let lead = match gate.signers() {
        [] => "The gate demands no signature so far. With its first signer, it objects to every unsigned image.",
        _ => "A signature by any one of the gate's signers is enough.",
    };
    let mut form = Form::new(cx, "Add signer", fields(cx, Some(&gate)).await?).lead(lead);
    let options = add_typed(&mut form, &mut gate);
    if options.is_empty() {
        form.refuse(KIND, "This field is required.");
    }
    let page = page_below_gate(cx, "Add signer", &scope);
    form.finish(page, vec![put(cx, gate, &options)], &gate_url("/edit", &scope), "saved").await
}

pub(crate) async fn remove(cx: &Context<'_>) -> Reply {
    let mut gate = named_gate(cx).await?;
    let scope = gate.repository_name.clone();
    let gone = || ApiError::new(ErrorCode::RESOURCE_NOT_FOUND, "The gate does not trust this signer any more.");
    let signers = &mut gate.signatures.get_or_insert_default().signers;
    let at = signers.iter().position(|it| description(it).trim() == cx.query.get("signer")).ok_or_else(gone)?;
    let removed = signers.remove(at);
    let warning = match signers.is_empty() {
        true => "This is the gate's last signer. Without it, the gate demands no signature, and unsigned images pass.",
        false => "Images will then need a signature by one of the gate's other signers.",
    };
    let name = Field::text("signer", "Signer").value(terminal::escape(description(&removed))).fixed();
    let step = put(cx, gate, &[format!("--remove-signer={}", description(&removed))]);
    let (form, page) = (Form::confirm(cx, "Remove", warning, vec![name]), page_below_gate(cx, "Remove signer", &scope));
    form.finish(page, vec![step], &gate_url("/edit", &scope), "saved").await
}

pub(crate) async fn edit_root(cx: &Context<'_>) -> Reply {
    let mut gate = named_gate(cx).await?;
    let scope = gate.repository_name.clone();
    let none =
        || ApiError::new(ErrorCode::RESOURCE_NOT_FOUND, "Only a gate with a keyless identity has a trusted root.");
    let root = Field::json(ROOT, "Trusted root (JSON)", 20, stored_root(&gate).ok_or_else(none)?)
        .help("Replace it with a current `trusted_root.json` when Sigstore changes its keys.");
    let form = Form::new(cx, "Save", vec![root]);
    gate.signatures.get_or_insert_default().trusted_root = Some(form.get(ROOT).to_owned());
    let (page, step) = (page_below_gate(cx, "Edit trusted root", &scope), put(cx, gate, &[ROOT_OPTION.to_owned()]));
    form.finish(page, vec![step], &gate_url("/edit", &scope), "saved").await
}
