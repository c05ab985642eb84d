//! Refuses unknown members in Flotilla's own operations, where a misspelt one could widen a robot or weaken a gate.
//!
//! Empty values are refused too, since `"enable": false` is meant to have an effect. Declare a new input member with
//! `+`, and send it only when it is needed, so that a newer client can still call an older node.

use serde_json::{Map, Value, json};

use crate::{
    Data, Service, ecr, flotilla,
    shape::View,
    validate::{Checked, InvalidParameter},
};

/// The verbs of the operations that only read. A newer client may ask those for more than this node knows.
const LENIENT_VERBS: [&str; 8] = ["Describe", "Export", "Find", "Get", "List", "Read", "Resolve", "Search"];

pub(crate) fn applies_to(service: Service, operation: &str) -> bool {
    service == Service::Flotilla && !LENIENT_VERBS.iter().any(|verb| operation.starts_with(verb))
}

/// Refuses the first member of `request` that was dropped when it was decoded into `input`.
pub(crate) fn check(request: &Value, input: &dyn Data) -> Checked {
    let within =
        |path: &str, error: InvalidParameter| InvalidParameter::new(format!("{path}.{}", error.member), error.why);
    match (request, input.view()) {
        (_, View::Optional(Some(inner))) => check(request, inner),
        (Value::Array(items), View::List(list)) => items.iter().enumerate().try_for_each(|(at, item)| {
            let checked = list.item(at).map_or(Ok(()), |decoded| check(item, decoded));
            checked.map_err(|error| within(&format!("{}.member", at + 1), error))
        }),
        (Value::Object(given), View::Shape(..)) => {
            let known = input.view().into_members();
            given.iter().try_for_each(|(name, value)| match known.iter().find(|it| it.0 == name.as_str()) {
                Some((_, decoded)) => check(value, *decoded).map_err(|error| within(name, error)),
                None if is_sent_back(name, given) => Ok(()),
                None => {
                    let names = Vec::from_iter(known.iter().map(|it| it.0)).join(", ");
                    let why = format!("must be a member that this node knows: [{names}]");
                    Err(InvalidParameter::new(String::from_iter(name.escape_debug().take(100)), why))
                }
            })
        }
        _ => Ok(()),
    }
}

/// Returns whether `name` belongs to a record of a reply that `given` repeats as a whole. On its own, such a member is
/// a mistake: `expiresAt` describes a join token, but does not limit a new one.
fn is_sent_back(name: &str, given: &Map<String, Value>) -> bool {
    let records: &[&dyn Data] = &[
        &ecr::PullThroughCacheRule::default(),
        &flotilla::AccessKey::default(),
        &flotilla::CacheRuleOptions::default(),
        &flotilla::DeletedImage::default(),
        &flotilla::EventRule::default(),
        &flotilla::GetStackOutput::default(),
        &flotilla::ImageReporter::default(),
        &flotilla::JoinRequest::default(),
        &flotilla::JoinToken::default(),
        &flotilla::MigrationDescription::default(),
        &flotilla::Quota::default(),
        &flotilla::RemoteDescription::default(),
        &flotilla::Robot::default(),
        &flotilla::RuleCache::default(),
        &flotilla::ScanGate { accepted_vulnerabilities: Some(Vec::new()), ..Default::default() },
        &flotilla::Team::default(),
        &flotilla::VexDocument::default(),
        &flotilla::Warming::default(),
    ];
    let is_whole = |written: &Map<String, Value>| written.keys().all(|key| given.contains_key(key));
    records.iter().any(|record| {
        record.view().into_members().iter().any(|it| it.0 == name)
            && json!(record.view()).as_object().is_some_and(is_whole)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::{
        InputOf, Operation,
        ecr::CreateRepository,
        flotilla::*,
        json::{decode, encode, refuse_unknown_members},
    };

    /// Returns the member that the operation refuses, or an empty text.
    fn refused<O: Operation>(request: &Value) -> String {
        let body = encode(request);
        let checked = refuse_unknown_members(&body, &mut InputOf::<O>(decode(&body).unwrap()));
        checked.err().map(|error| error.member).unwrap_or_default()
    }

    #[test]
    fn a_misspelt_member_is_named_at_any_depth_and_with_any_value() {
        assert_eq!(refused::<CreateRobot>(&json!({"robotName": "ci", "repository": ["a/*"]})), "repository");
        assert_eq!(refused::<PutEventRule>(&json!({"enable": false})), "enable");
        assert_eq!(refused::<CreateCacheRule>(&json!({"allow": [], "denny": []})), "denny");
        assert_eq!(refused::<PutScanGate>(&json!({"signatures": {"signer": []}})), "signatures.signer");
        let gate = json!({"acceptances": [{"id": "a"}, {"id": "b", "expires": "soon"}]});
        assert_eq!(refused::<PutScanGate>(&gate), "acceptances.2.member.expires");
    }

    #[test]
    fn nulls_reads_and_the_operations_of_aws_stay_lenient() {
        assert_eq!(refused::<CreateRobot>(&json!({"robotName": "ci", "later": null})), "");
        assert_eq!(refused::<GetStatus>(&json!({"later": true})), "");
        assert_eq!(refused::<CreateRepository>(&json!({"repositoryName": "app", "later": true})), "");
    }

    #[test]
    fn the_members_of_a_reply_pass_only_in_their_whole_record() {
        let mut robot = json!(Robot { robot_name: "ci".into(), expires_at: Some(1.0), ..Robot::default() });
        assert_eq!(refused::<CreateRobot>(&robot), "");
        assert_eq!(refused::<DeleteRobot>(&robot), "");
        robot["expires"] = json!(1);
        assert_eq!(refused::<CreateRobot>(&robot), "expires");
        assert_eq!(refused::<CreateJoinToken>(&json!({"expiresAt": 1})), "expiresAt");
    }
}
