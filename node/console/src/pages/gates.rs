//! The gates that refuse pulls of vulnerable or unsigned images. `acceptances` and `signers` have the forms for those
//! lists.

pub(crate) mod acceptances;
pub(crate) mod signers;

use super::prelude::*;

const PATH: &str = "/registry/gates";
const TITLE: &str = "Gates";
const SCOPE: &str = "repositoryName";
const SEVERITY: &str = "severity";
/// The names of the checkboxes, which are those of the options of `flotilla gate update`.
const FINDINGS_SWITCHES: [&str; 2] = ["refuse-unchecked", "ignore-unfixed"];
const REPORT_ONLY: &str = "report-only";
const REPORT_UNSIGNED: &str = "report-unsigned";

/// Returns the resource on which a gate's permissions are checked. A prefix's gate belongs to the registry.
fn resource(scope: &str) -> Scope<'_> {
    if ScanGate::is_prefix(scope) { Scope::Registry } else { Scope::Repository(scope) }
}

fn gate_url(page: &str, scope: &str) -> String {
    url(&format!("{PATH}{page}"), &[("scope", scope)])
}

fn gate_input(scope: &str) -> ScanGateInput {
    ScanGateInput { repository_name: scope.to_owned() }
}

/// Returns the gate that the URL names.
async fn named_gate(cx: &Context<'_>) -> Result<ScanGate, ApiError> {
    cx.call::<GetScanGate>(&gate_input(cx.query.get("scope"))).await
}

/// Returns the title and URL of a page that lists the gate of `scope`. The owner of a repository may not see all gates.
fn parent(cx: &Context<'_>, scope: &str) -> (String, String) {
    if cx.allows::<ListScanGates>(Scope::Registry) || scope.is_empty() || ScanGate::is_prefix(scope) {
        (TITLE.to_owned(), url(PATH, &[]))
    } else {
        (scope.to_owned(), repository_url("/scanning", scope))
    }
}

fn page_below_list(cx: &Context<'_>, title: impl Into<String>, scope: &str) -> Page {
    let (text, href) = parent(cx, scope);
    Page::new(title).below(text, href)
}

fn page_below_gate(cx: &Context<'_>, title: &str, scope: &str) -> Page {
    page_below_list(cx, title, scope).below(format!("Gate: {scope}"), gate_url("/edit", scope))
}

/// Returns a button that opens the form for a new gate, if the user may create it.
pub(super) fn create_button(cx: &Context<'_>, scope: &str) -> Option<Html> {
    cx.allows::<PutScanGate>(resource(scope)).then(|| button(Tone::Plain, "Add gate", &gate_url("/create", scope)))
}

pub(super) fn gate_table(cx: &Context<'_>, gates: &[ScanGate], empty: &str) -> Html {
    let rows = gates.iter().map(|gate| {
        let (scope, on) = (&gate.repository_name, resource(&gate.repository_name));
        let fix = (gate.ignore_unfixed == Some(true)).then(|| detail("Only findings with a fix"));
        let if_findings = |cell: Html| if gate.checks_findings() { cell } else { Html::default() };
        let label = if cx.allows::<PutScanGate>(on) { "Edit" } else { "View" };
        [
            text(scope),
            if refuses(gate) { badge(Tone::Accent, "Refuses") } else { badge(Tone::Warning, "Only reports") },
            if_findings(text(threshold(&gate.severity)) + fix).or("Findings do not count"),
            if_findings(text(if gate.refuse_unchecked == Some(true) { "Need a scan" } else { "Pass" })),
            if_findings(text(number(gate.acceptances.as_ref().map_or(0, Vec::len) as u64))),
            signers::summary(gate).or("Not required"),
            Html::default()
                + cx.allows::<GetScanGate>(on).then(|| button(Tone::Plain, label, &gate_url("/edit", scope)))
                + cx.allows::<DeleteScanGate>(on).then(|| button(Tone::Bad, "Delete", &gate_url("/delete", scope))),
        ]
    });
    table(["Scope", "Mode", "Severity", "Unchecked images", "Accepted", "Signature", "Actions"], rows, empty)
}

/// Returns whether any condition of a gate refuses pulls.
fn refuses(gate: &ScanGate) -> bool {
    let refuses_unsigned = gate.signatures.as_ref().is_some_and(|demand| demand.report_only != Some(true));
    gate.report_only != Some(true) && (gate.checks_findings() || refuses_unsigned)
}

fn threshold(severity: &str) -> String {
    words(severity) + if severity == "CRITICAL" { "" } else { " or higher" }
}

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let found = cx.call::<ListScanGates>(&ListScanGatesInput { next_token: cx.query.optional("after") }).await?;
    let may_create = cx.allows::<PutScanGate>(Scope::Registry);
    Ok(Page::new(TITLE)
        .intro("A gate refuses pulls of vulnerable or unsigned images. An image must pass every gate that covers it.")
        .action(may_create.then(|| button(Tone::Accent, "Add gate", &gate_url("/create", ""))))
        .add(card("", None, gate_table(cx, &found.gates, "There are no gates yet.")))
        .add(pager(cx, found.next_token.as_deref()))
        .into())
}

/// Returns the fields for a gate's settings. Those of `signature` stand between the findings and the mode.
fn setting_fields(gate: &ScanGate, signature: Vec<Field>) -> Vec<Field> {
    let severities = ["CRITICAL", "HIGH", "MEDIUM", "LOW"].map(|severity| Choice::new(severity, threshold(severity)));
    let none = Choice::new(ScanGate::NO_SEVERITY, "None").help(match gate.acceptances.as_deref() {
        Some([_, ..]) => "The gate then only demands a signature. Its accepted findings are deleted.",
        _ => "The gate then only demands a signature.",
    });
    let severities = Control::Radios(severities.into_iter().chain([none]).collect());
    // A gate that gets its first severity starts with the API's default.
    let refuses_unchecked = gate.refuse_unchecked.filter(|_| gate.checks_findings());
    let refuses_unchecked = refuses_unchecked.unwrap_or(ScanGate::is_prefix(&gate.repository_name));
    let findings = [
        Field::new(SEVERITY, "Refuse images with findings of severity", severities)
            .value(&gate.severity)
            .help("With basic scanning, only the packages of the operating system count."),
        Field::checkbox(FINDINGS_SWITCHES[0], "Refuse unchecked images", refuses_unchecked)
            .help("A pull then waits for the image's scan, and is refused if that fails.")
            .shown_if("if-severity"),
        Field::checkbox(FINDINGS_SWITCHES[1], "Ignore findings without a fix", gate.ignore_unfixed == Some(true))
            .shown_if("if-severity"),
    ];
    let mode = Field::checkbox(REPORT_ONLY, "Only report", gate.report_only == Some(true))
        .help("All pulls pass. The log, a metric and an image's page say what the gate would refuse.");
    findings.into_iter().chain(signature).chain([mode]).collect()
}

fn report_unsigned_field(is_on: bool) -> Field {
    Field::checkbox(REPORT_UNSIGNED, "Let unsigned images pass, and report them", is_on)
        .help(
            "Use this to find the images that lack a trusted signature. The severity, if there is one, still applies.",
        )
        .shown_if("if-signer")
}

/// Returns the step that stores `gate`, shown as `flotilla gate update` with these `options`.
fn put(cx: &Context<'_>, gate: ScanGate, options: &[String]) -> Step {
    // The ids follow from `acceptances` if they are absent.
    let gate = ScanGate {
        accepted_vulnerabilities: None,
        warnings: None,
        version: None,
        expected_version: gate.version,
        ..gate
    };
    let scope = Some(gate.repository_name.as_str()).filter(|scope| !scope.starts_with('-') && !scope.is_empty());
    let words = ["gate", "update", scope.unwrap_or("SCOPE")].into_iter().chain(options.iter().map(String::as_str));
    Step::new::<PutScanGate>(&gate).shown_as_flotilla(cx, &words.collect::<Vec<_>>())
}

/// Returns the step that gives the form's settings to `gate`. Its command begins with the given `options`.
fn put_settings(cx: &Context<'_>, form: &mut Form<'_>, mut gate: ScanGate, mut options: Vec<String>) -> Step {
    form.get(SEVERITY).clone_into(&mut gate.severity);
    options.push(format!("--severity={}", gate.severity.to_lowercase()));
    if !gate.checks_findings() && gate.signers().is_empty() {
        form.refuse(SEVERITY, "A gate needs a severity or a signer.");
    }
    let mut switch = |name: &str| {
        options.push(format!("--{name}={}", form.is_on(name)));
        Some(form.is_on(name))
    };
    if gate.checks_findings() {
        [gate.refuse_unchecked, gate.ignore_unfixed] = FINDINGS_SWITCHES.map(&mut switch);
    } else {
        (gate.refuse_unchecked, gate.ignore_unfixed, gate.acceptances) = (None, None, None);
    }
    gate.report_only = switch(REPORT_ONLY);
    if let Some(demand) = &mut gate.signatures {
        demand.report_only = switch(REPORT_UNSIGNED);
    }
    put(cx, gate, &options)
}

pub(crate) async fn create(cx: &Context<'_>) -> Reply {
    let suggested = cx.query.get("scope");
    let scope = Field::text(SCOPE, "Scope")
        .value(suggested)
        .placeholder("docker-hub/")
        .help("A repository, a prefix that ends in `/`, or `ROOT` for all. A prefix also covers future repositories.")
        .blamed_for(&["RepositoryNotFoundException"]);
    let refuse_unchecked = Some(suggested.is_empty() || ScanGate::is_prefix(suggested));
    let defaults = ScanGate { severity: "HIGH".to_owned(), refuse_unchecked, ..Default::default() };
    let mut signature = signers::fields(cx, None).await?;
    signature.push(report_unsigned_field(false));
    let mut form = Form::new(cx, "Add gate", [scope].into_iter().chain(setting_fields(&defaults, signature)).collect());
    let scope = form.get(SCOPE).to_owned();
    // The API would replace an existing gate, and drop its acceptances.
    if form.intent() == "save" && form.can_change() {
        match cx.find::<GetScanGate>(&gate_input(&scope)).await {
            Ok(None) => {}
            Ok(Some(_)) => form.refuse(SCOPE, "This scope has a gate already."),
            Err(error) if error.code == ErrorCode::REPOSITORY_NOT_FOUND => {
                form.refuse(SCOPE, "There is no such repository. For a prefix, end the name with a slash.");
            }
            Err(error) => form.report(&error, SCOPE),
        }
    }
    let mut gate = ScanGate { repository_name: scope.clone(), ..Default::default() };
    let options = signers::add_typed(&mut form, &mut gate);
    let step = put_settings(cx, &mut form, gate, options);
    // The gate's own page shows its warnings.
    form.finish(page_below_list(cx, "Add gate", suggested), vec![step], &gate_url("/edit", &scope), "created").await
}

pub(crate) async fn edit(cx: &Context<'_>) -> Reply {
    let gate = named_gate(cx).await?;
    let scope = &gate.repository_name;
    let may_delete = cx.allows::<DeleteScanGate>(resource(scope));
    let page = page_below_list(cx, format!("Gate: {scope}"), scope)
        .action(may_delete.then(|| button(Tone::Bad, "Delete gate", &gate_url("/delete", scope))));
    let warnings = gate.warnings.iter().flatten().map(|warning| notice(Tone::Warning, warning));
    let page = warnings.fold(page, Page::add).add(signers::list(cx, &gate));
    let page = page.add(gate.checks_findings().then(|| acceptances::list(cx, &gate)));
    let report_unsigned = gate.signatures.iter().map(|demand| report_unsigned_field(demand.report_only == Some(true)));
    let mut form = Form::new(cx, "Save", setting_fields(&gate, report_unsigned.collect()));
    let step = put_settings(cx, &mut form, gate.clone(), Vec::new());
    form.finish(page, vec![step], &gate_url("/edit", scope), "saved").await
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let scope = cx.query.get("scope");
    let step = Step::new::<DeleteScanGate>(&DeleteScanGateInput::whole(scope));
    // A link must not be able to put an option into the command.
    if let Some(invalid) = step.invalid() {
        return Err(invalid);
    }
    let step = step.shown_as_flotilla(cx, &["gate", "delete", scope]);
    let warning = format!(
        "The gate `{scope}` will no longer refuse any pull, neither for findings nor for a missing signature. Its \
         accepted findings and its list of signers are deleted too."
    );
    let form = Form::confirm(cx, "Delete gate", &warning, Vec::new());
    form.finish(page_below_list(cx, "Delete gate", scope), vec![step], &parent(cx, scope).1, "deleted").await
}
