//! Operations that list image events and manage the webhooks that receive them.

use serde_json::Value;

use crate::{
    operation::operation,
    secretsmanager::Sensitive,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

const RULE_NAME_PATTERN: &str = "[A-Za-z0-9._-]{1,64}";
const FILTERS_MAX: usize = 100;
const PAGE_MAX: i64 = 1000;

/// The event types that a rule may name: those of ECR and Amazon Inspector, and Flotilla's own.
const DETAIL_TYPES: &[&str] = &[
    "ECR Image Action",
    "ECR Referrer Action",
    "ECR Artifact Action",
    "ECR Pull Through Cache Action",
    "ECR Image Scan",
    "ECR Replication Action",
    "ECR Scan Resource Change",
    "Inspector2 Scan",
    "Inspector2 Finding",
    "Flotilla Image Block",
    "Flotilla Blob Integrity",
];
const SEVERITIES: &[&str] = &["CRITICAL", "HIGH", "MEDIUM", "LOW", "INFORMATIONAL", "UNDEFINED", "UNTRIAGED"];

operation!(
    /// Creates or updates an event rule, which sends matching new events to a webhook.
    Flotilla::PutEventRule(PutEventRuleInput) -> PutEventRuleOutput, check = check_put
);
operation!(
    /// Deletes a rule that sends events to a webhook.
    Flotilla::DeleteEventRule(DeleteEventRuleInput) -> DeleteEventRuleOutput,
    check = |input| rule_name(&input.rule_name)
);
operation!(
    /// Lists the rules that send events to webhooks.
    Flotilla::ListEventRules(ListEventRulesInput) -> ListEventRulesOutput
);
operation!(
    /// Sends one test event to a rule's webhook.
    Flotilla::TestEventRule(TestEventRuleInput) -> TestEventRuleOutput, check = |input| rule_name(&input.rule_name)
);
operation!(
    /// Lists events in order. An event has the same number on every node.
    Flotilla::ListEvents(ListEventsInput) -> ListEventsOutput, check = check_list
);

shapes! {
    PutEventRuleInput {
        /// Up to 64 letters, digits and characters of `._-`.
        rule_name: String,
        /// The webhook to which events are posted.
        url: String,
        /// The event types to send, such as `ECR Image Action`. An empty list matches all.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        detail_types: Vec<String>,
        /// The prefixes of the repositories whose events are sent. An empty list matches all.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        repository_prefixes: Vec<String>,
        /// The severities of scan findings to send, such as `CRITICAL`. An empty list matches all.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        severities: Vec<String>,
        + /// The secret with which deliveries are signed. If absent, an existing rule keeps its secret and a new rule
        /// gets a generated one.
        signing_secret: Sensitive,
        + /// Whether events are sent; true by default.
        enabled: bool,
        + /// The `version` that the stored rule must have. Otherwise the call fails with `OutdatedVersionException`.
        expected_version: u64,
    }

    PutEventRuleOutput {
        event_rule: EventRule,
        + /// The signing secret, present only if the node generated it. It is never returned again.
        signing_secret: Sensitive,
    }

    EventRule {
        rule_name: String,
        /// The webhook to which events are posted.
        url: String,
        /// The event types that are sent. An empty list matches all.
        detail_types: Vec<String>,
        /// The prefixes of the repositories whose events are sent. An empty list matches all.
        repository_prefixes: Vec<String>,
        /// The severities of the findings that are sent. An empty list matches all.
        severities: Vec<String>,
        enabled: bool,
        created_at: f64,
        /// The number of events that still have to be processed for this rule. It includes events that may turn out not
        /// to match its filters.
        waiting: u64,
        + /// A value that changes with the settings.
        version: u64,
    }

    DeleteEventRuleInput {
        rule_name: String,
    }

    DeleteEventRuleOutput {}

    ListEventRulesInput {}

    ListEventRulesOutput {
        event_rules: Vec<EventRule>,
    }

    TestEventRuleInput {
        rule_name: String,
    }

    TestEventRuleOutput {
        /// Whether the webhook accepted the test event.
        delivered: bool,
        + /// Why the delivery failed.
        failure: String,
    }

    ListEventsInput {
        + /// The number of the first event to return. If absent, the latest events are returned.
        from_number: u64,
        + max_results: i64,
    }

    ListEventsOutput {
        events: Vec<NumberedEvent>,
        /// Pass this as `from_number` to continue the listing. An event with this number may not exist yet.
        next_number: u64,
        /// The number of requested events that have already been discarded.
        missed: u64,
    }

    NumberedEvent {
        /// The event's position, which is the same on every node.
        number: u64,
        /// The event as a webhook receives it, in EventBridge's format.
        event: Value,
    }
}

fn check_put(input: &PutEventRuleInput) -> Checked {
    rule_name(&input.rule_name)?;
    validate::required("url", &input.url)?;
    validate::length("url", &input.url, 1, 2048)?;
    for (member, list, allowed) in
        [("detailTypes", &input.detail_types, DETAIL_TYPES), ("severities", &input.severities, SEVERITIES)]
    {
        validate::count(member, list, 0, allowed.len())?;
        for value in list {
            validate::one_of(member, value, allowed)?;
        }
    }
    validate::count("repositoryPrefixes", &input.repository_prefixes, 0, FILTERS_MAX)?;
    for prefix in &input.repository_prefixes {
        validate::length("repositoryPrefixes", prefix, 1, 256)?;
    }
    // A stored rule with such filters can still be paused.
    if input.enabled != Some(false) {
        check_filters(input)?;
    }
    match &input.signing_secret {
        Some(Sensitive(secret)) => validate::length("signingSecret", secret, 16, 256),
        None => Ok(()),
    }
}

fn check_filters(input: &PutEventRuleInput) -> Checked {
    if input.repository_prefixes.iter().any(|prefix| prefix.contains('*')) {
        let why = "must be the beginnings of names, such as team/, because a * matches nothing here";
        return Err(InvalidParameter::new("repositoryPrefixes", why));
    }
    let (types, has_severities) =
        (&input.detail_types, |name: &String| name.ends_with("Scan") || name.ends_with("Finding"));
    if !input.severities.is_empty() && !types.is_empty() && !types.iter().any(has_severities) {
        return Err(InvalidParameter::new("severities", "match only scans and findings, which the types leave out"));
    }
    Ok(())
}

fn check_list(input: &ListEventsInput) -> Checked {
    validate::max_results(input.max_results, PAGE_MAX)
}

fn rule_name(name: &str) -> Checked {
    let is_letter = |c: u8| c.is_ascii_alphanumeric() || b"._-".contains(&c);
    if (1..=64).contains(&name.len()) && name.bytes().all(is_letter) {
        return Ok(());
    }
    Err(InvalidParameter::new("ruleName", format!("must satisfy regular expression '{RULE_NAME_PATTERN}'")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Operation;

    #[test]
    fn invalid_event_rule_members_are_rejected() {
        let good = PutEventRuleInput {
            rule_name: "ops".into(),
            url: "https://hooks.example/x".into(),
            detail_types: vec!["ECR Image Scan".into()],
            severities: vec!["HIGH".into()],
            repository_prefixes: vec!["prod/".into()],
            ..PutEventRuleInput::default()
        };
        assert_eq!(PutEventRule::check(&good), Ok(()));
        let paused = PutEventRuleInput { enabled: Some(false), repository_prefixes: vec!["*".into()], ..good.clone() };
        assert_eq!(PutEventRule::check(&paused), Ok(()));
        let with = |change: fn(&mut PutEventRuleInput)| {
            let mut input = good.clone();
            change(&mut input);
            PutEventRule::check(&input).unwrap_err().member
        };
        assert_eq!(with(|input| input.rule_name = "a/b".into()), "ruleName");
        assert_eq!(with(|input| input.url = String::new()), "url");
        assert_eq!(with(|input| input.detail_types = vec!["Image Action".into()]), "detailTypes");
        assert_eq!(with(|input| input.severities = vec!["high".into()]), "severities");
        assert_eq!(with(|input| input.repository_prefixes = vec![String::new()]), "repositoryPrefixes");
        assert_eq!(with(|input| input.repository_prefixes = vec!["prod/*".into()]), "repositoryPrefixes");
        assert_eq!(with(|input| input.detail_types = vec!["ECR Image Action".into()]), "severities");
        assert_eq!(with(|input| input.signing_secret = Some(Sensitive("short".into()))), "signingSecret");
    }
}
