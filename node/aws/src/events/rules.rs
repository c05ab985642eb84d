use serde_json::Value;

use super::{ListInput, NameInput, NoOutput, check_bus, check_list, check_name, check_named, check_text};
use crate::{
    ecr::Tag,
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

const MAX_PATTERN_CHARS: usize = 4_096;
const MAX_ARN_CHARS: usize = 1_600;

operation!(Events::PutRule(PutRuleInput) -> PutRuleOutput, check = check_put_rule);
operation!(Events::DescribeRule(NameInput) -> Rule, check = check_named);
operation!(Events::ListRules(ListInput) -> ListRulesOutput, check = check_list);
operation!(Events::EnableRule(NameInput) -> NoOutput, check = check_named);
operation!(Events::DisableRule(NameInput) -> NoOutput, check = check_named);
operation!(Events::DeleteRule(NameInput) -> NoOutput, check = check_named);
operation!(Events::PutTargets(TargetsInput) -> ChangedTargets, check = check_put_targets);
operation!(Events::RemoveTargets(TargetsInput) -> ChangedTargets, check = check_targets);
operation!(Events::ListTargetsByRule(TargetsInput) -> ListTargetsOutput, check = check_targets);
operation!(Events::TagResource(TagsInput) -> NoOutput);
operation!(Events::UntagResource(TagsInput) -> NoOutput);
operation!(Events::ListTagsForResource(TagsInput) -> ListTagsOutput);
operation!(
    Events::TestEventPattern(TestEventPatternInput) -> TestEventPatternOutput,
    check = |input| validate::length("EventPattern", &input.event_pattern, 1, MAX_PATTERN_CHARS)
);

shapes! {
    case = "PascalCase";

    PutRuleInput {
        name: String,
        event_pattern: String,
        + state: String,
        + description: String,
        + role_arn: String,
        + tags: Vec<Tag>,
        + event_bus_name: String,
    }

    PutRuleOutput {
        rule_arn: String,
    }

    Rule {
        name: String,
        arn: String,
        event_pattern: String,
        state: String,
        event_bus_name: String,
        + description: String,
        + role_arn: String,
    }

    ListRulesOutput {
        rules: Vec<Rule>,
        + next_token: String,
    }

    /// The input of the operations on a rule's targets.
    TargetsInput {
        rule: String,
        /// The targets to put.
        targets: Vec<Target>,
        /// The ids of the targets to remove.
        ids: Vec<String>,
        + event_bus_name: String,
        + next_token: String,
        + limit: i64,
    }

    Target {
        id: String,
        arn: String,
        + role_arn: String,
    }

    /// The output of a change of targets. The change succeeds or fails as a whole, so no entry is ever listed.
    ChangedTargets {
        failed_entry_count: u32,
        failed_entries: Vec<Value>,
    }

    ListTargetsOutput {
        targets: Vec<Target>,
        + next_token: String,
    }

    /// The input of the operations on a rule's tags.
    TagsInput {
        #[serde(rename = "ResourceARN")]
        resource_arn: String,
        tags: Vec<Tag>,
        tag_keys: Vec<String>,
    }

    ListTagsOutput {
        tags: Vec<Tag>,
    }

    TestEventPatternInput {
        event_pattern: String,
        event: String,
    }

    TestEventPatternOutput {
        result: bool,
    }
}

fn check_put_rule(input: &PutRuleInput) -> Checked {
    check_name("Name", &input.name)?;
    validate::length("EventPattern", &input.event_pattern, 1, MAX_PATTERN_CHARS)?;
    validate::one_of("State", input.state.as_deref().unwrap_or("ENABLED"), &["ENABLED", "DISABLED"])?;
    check_text("Description", input.description.as_ref(), 512)?;
    check_text("RoleArn", input.role_arn.as_ref(), MAX_ARN_CHARS)?;
    check_bus(input.event_bus_name.as_deref())
}

fn check_targets(input: &TargetsInput) -> Checked {
    check_name("Rule", &input.rule)?;
    check_bus(input.event_bus_name.as_deref())
}

fn check_put_targets(input: &TargetsInput) -> Checked {
    check_targets(input)?;
    validate::count("Targets", &input.targets, 1, 100)?;
    for target in &input.targets {
        check_name("Id", &target.id)?;
        if !target.arn.contains(":api-destination/") {
            return Err(InvalidParameter::new("Arn", "only API destinations can be targets here"));
        }
        check_text("RoleArn", target.role_arn.as_ref(), MAX_ARN_CHARS)?;
    }
    Ok(())
}
