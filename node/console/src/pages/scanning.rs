//! The registry's scanning configuration.

use super::prelude::*;

const PATH: &str = "/registry/scanning";
const TITLE: &str = "Scanning";

/// The two fields that say which repositories are scanned at one frequency.
struct Frequency {
    name: &'static str,
    /// The name and label of the checkbox for all repositories.
    all: (&'static str, &'static str),
    /// The name and label of the list of patterns.
    some: (&'static str, &'static str),
    /// The class that hides the fields of a frequency that the scan type lacks.
    condition: &'static str,
}

const FREQUENCIES: [Frequency; 2] = [
    Frequency {
        name: "SCAN_ON_PUSH",
        all: ("allOnPush", "Scan all repositories on push"),
        some: ("onPush", "Or scan only these on push"),
        condition: "",
    },
    Frequency {
        name: "CONTINUOUS_SCAN",
        all: ("allContinuously", "Scan all repositories continuously"),
        some: ("continuously", "Or scan only these continuously"),
        condition: "if-enhanced",
    },
];

impl Frequency {
    fn fields(&self, rules: &[RegistryScanningRule]) -> [Field; 2] {
        let rules = rules.iter().filter(|rule| rule.scan_frequency == self.name);
        let filters = rules.flat_map(|rule| &rule.repository_filters).map(|it| it.filter.as_str());
        let (all, some): (Vec<&str>, Vec<&str>) = filters.partition(|filter| *filter == "*");
        let some = Field::text(self.some.0, self.some.1).value(some.join(", "));
        [
            Field::checkbox(self.all.0, self.all.1, !all.is_empty()),
            some.help("Name patterns, such as `prod/*, team-*`."),
        ]
        .map(|field| field.shown_if(self.condition))
    }

    fn rule(&self, form: &mut Form<'_>) -> Option<RegistryScanningRule> {
        let patterns = form.is_on(self.all.0).then(|| "*".to_owned()).into_iter().chain(form.list(self.some.0));
        let filter = |filter| ScanningRepositoryFilter { filter, filter_type: "WILDCARD".to_owned() };
        let rule = RegistryScanningRule {
            scan_frequency: self.name.to_owned(),
            repository_filters: patterns.map(filter).collect(),
        };
        // The API's error names a rule by its position, so each rule is checked alone to find its field.
        if let Some(invalid) = put("ENHANCED", vec![rule.clone()]).invalid() {
            form.report(&invalid, self.some.0);
        }
        (!rule.repository_filters.is_empty()).then_some(rule)
    }
}

fn put(scan_type: &str, rules: Vec<RegistryScanningRule>) -> Step {
    let input = PutRegistryScanningConfigurationInput { scan_type: Some(scan_type.to_owned()), rules: Some(rules) };
    Step::new::<PutRegistryScanningConfiguration>(&input)
}

pub(crate) async fn edit(cx: &Context<'_>) -> Reply {
    let current = cx.call::<GetRegistryScanningConfiguration>(&NoInput {}).await?.scanning_configuration;
    let types = vec![
        Choice::new("BASIC", "Basic scanning").help("Checks the packages of the operating system."),
        Choice::new("ENHANCED", "Enhanced scanning")
            .help("Also checks the packages of programming languages, and can check again as new advisories appear."),
    ];
    let mut inputs = vec![Field::new("scanType", "Scan type", Control::Radios(types)).value(&current.scan_type)];
    inputs.extend(FREQUENCIES.iter().flat_map(|frequency| frequency.fields(&current.rules)));
    let mut form = Form::new(cx, "Save", inputs);
    let is_enhanced = form.get("scanType") == "ENHANCED";
    let offered = FREQUENCIES.iter().filter(|frequency| is_enhanced || frequency.condition.is_empty());
    let mut rules: Vec<_> = offered.filter_map(|frequency| frequency.rule(&mut form)).collect();
    if is_enhanced && rules.is_empty() {
        form.refuse(FREQUENCIES[1].all.0, "Choose the repositories to scan.");
    }
    rules.extend(current.rules.iter().filter(|rule| rule.scan_frequency == "MANUAL" && !is_enhanced).cloned());
    let step = put(form.get("scanType"), rules);

    let was_enhanced = current.scan_type == "ENHANCED";
    let may_turn_off =
        (was_enhanced || !current.rules.is_empty()) && cx.allows::<PutRegistryScanningConfiguration>(Scope::Registry);
    // The API returns no rules in both cases.
    let unclear = "Enhanced scanning was set up without rules. If the list of rules was left out, all repositories are \
                   scanned continuously. If it was empty, none is.";
    let page = Page::new(TITLE)
        .intro("Scans look for known vulnerabilities. For a cached image, its first pull counts as its push.")
        .action(may_turn_off.then(|| button(Tone::Bad, "Turn off", &url("/registry/scanning/delete", &[]))))
        .add((was_enhanced && current.rules.is_empty()).then(|| notice(Tone::Plain, unclear)))
        .add(scanners(cx).await?);
    form.finish(page, vec![step], &url(PATH, &[]), "saved").await
}

async fn scanners(cx: &Context<'_>) -> Result<Option<Html>, ApiError> {
    let status = cx.call_if_allowed::<GetStatus>(Scope::Cluster, &GetStatusInput::default()).await?;
    let Some(scanning) = status.and_then(|status| status.scanning) else { return Ok(None) };
    if let Some(missing) = scanning.missing {
        return Ok(Some(notice(Tone::Warning, sentence(&missing))));
    }
    let node = |it: &ScannerStatus| match &it.problem {
        Some(problem) => badge(Tone::Bad, &it.node_name) + detail(sentence(problem)),
        None => badge(Tone::Good, &it.node_name),
    };
    let built = scanning.database_updated_at.map(|at| text("Built") + ago(cx, at));
    let facts = facts(vec![
        ("Nodes that scan", scanning.scanners.iter().map(node).collect()),
        ("Vulnerability database", built.unwrap_or_default().or("Not downloaded yet")),
        ("Waiting for a scan", text(count(scanning.queued, "image"))),
    ]);
    Ok(Some(card("", None, facts)))
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let warning = "This deletes the rules and returns to basic scanning. Repositories that have their own setting \
                   for scan on push are still scanned.";
    let (form, page) = (Form::confirm(cx, "Turn off", warning, Vec::new()), Page::new("Turn off scanning"));
    form.finish(page.below(TITLE, url(PATH, &[])), vec![put("BASIC", Vec::new())], &url(PATH, &[]), "saved").await
}
