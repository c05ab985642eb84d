use flotilla_aws::{
    flotilla::{
        DeleteEventRule, DeleteEventRuleInput, DeleteEventRuleOutput, EventRule, ListEventRules, ListEventRulesInput,
        ListEventRulesOutput, ListEvents, ListEventsInput, ListEventsOutput, NumberedEvent, PutEventRule,
        PutEventRuleInput, PutEventRuleOutput, TestEventRule, TestEventRuleInput, TestEventRuleOutput,
    },
    secretsmanager::Sensitive,
    validate::InvalidParameter,
};
use flotilla_base::Secret;
use flotilla_registry::{
    Refusal,
    access::{Action, Resource},
};
use flotilla_service::{EventPage, EventRuleOptions, EventRuleView, ServiceError};

use crate::aws::{Call, Failure, Handle};

const DEFAULT_PAGE_SIZE: usize = 100;

impl Handle for PutEventRule {
    const ACTION: Action = Action("flotilla:PutEventRule");

    fn resource(_: &PutEventRuleInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: PutEventRuleInput) -> Result<PutEventRuleOutput, Failure> {
        let options = EventRuleOptions {
            name: input.rule_name,
            detail_types: input.detail_types,
            repository_prefixes: input.repository_prefixes,
            severities: input.severities,
            url: input.url,
            secret: input.signing_secret.map(|secret| Secret::from(secret.0.clone())),
            enabled: input.enabled.unwrap_or(true),
            expect_revision: input.expected_version,
        };
        let (rule, generated_secret) = match call.services().events.put_rule(call.permit, options).await {
            Err(ServiceError::Refused(Refusal::Moved)) if input.expected_version.is_some() => {
                return Err(Failure::outdated("rule"));
            }
            stored => stored?,
        };
        let signing_secret = generated_secret.and_then(|secret| Some(Sensitive(secret.expose_str()?.to_owned())));
        Ok(PutEventRuleOutput { event_rule: shape(rule), signing_secret })
    }
}

impl Handle for DeleteEventRule {
    const ACTION: Action = Action("flotilla:DeleteEventRule");

    fn resource(_: &DeleteEventRuleInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: DeleteEventRuleInput) -> Result<DeleteEventRuleOutput, Failure> {
        call.services().events.delete_rule(call.permit, &input.rule_name).await?;
        Ok(DeleteEventRuleOutput {})
    }
}

impl Handle for ListEventRules {
    const ACTION: Action = Action("flotilla:ListEventRules");

    fn resource(_: &ListEventRulesInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, _: ListEventRulesInput) -> Result<ListEventRulesOutput, Failure> {
        let rules = call.services().events.rules(call.permit)?;
        Ok(ListEventRulesOutput { event_rules: rules.into_iter().map(shape).collect() })
    }
}

impl Handle for TestEventRule {
    const ACTION: Action = Action("flotilla:TestEventRule");

    fn resource(_: &TestEventRuleInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: TestEventRuleInput) -> Result<TestEventRuleOutput, Failure> {
        let outcome = call.services().events.test_rule(call.permit, &input.rule_name).await?;
        Ok(TestEventRuleOutput { delivered: outcome.is_ok(), failure: outcome.err() })
    }
}

impl Handle for ListEvents {
    const ACTION: Action = Action("flotilla:ListEvents");

    fn resource(_: &ListEventsInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: ListEventsInput) -> Result<ListEventsOutput, Failure> {
        let limit = input.max_results.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(DEFAULT_PAGE_SIZE);
        let page = call.services().events.list_events(call.permit, input.from_number, limit)?;
        let EventPage { events, next, missed } = page;
        let numbered = |(number, envelope)| {
            let event = serde_json::to_value(&envelope)
                .map_err(|_| ServiceError::Unexpected("failed to serialize an event"))?;
            Ok::<_, ServiceError>(NumberedEvent { number, event })
        };
        let events = events.into_iter().map(numbered).collect::<Result<_, _>>()?;
        Ok(ListEventsOutput { events, next_number: next, missed })
    }
}

fn shape(EventRuleView { record, rule, waiting }: EventRuleView) -> EventRule {
    EventRule {
        rule_name: rule.name,
        url: rule.url,
        detail_types: rule.detail_types,
        repository_prefixes: rule.repository_prefixes,
        severities: rule.severities,
        enabled: rule.enabled,
        created_at: record.created_at.seconds(),
        waiting,
        version: Some(record.revision),
    }
}
