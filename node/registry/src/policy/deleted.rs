//! Ends the grants of a deleted principal, so that a later one of the same name does not inherit them.
//!
//! The results are stored in the replicated state, so a change here needs a new level.
//!
//! The deleting command rewrites the grants. Comparing times instead would revive a grant whenever its policy is
//! edited.

use super::json::Json;

/// Replaces the start of a deleted principal's ARN. It is shorter, so a policy stays within its limit.
pub(super) const MARK: &str = "deleted:";

pub struct DeletedPrincipal {
    arn: String,
    /// The beginning of the ARNs of a role's sessions.
    sessions: Option<String>,
}

impl DeletedPrincipal {
    /// Takes the ARN of a user, a robot or a role.
    pub fn new(arn: String) -> Self {
        let role = arn.strip_prefix("arn:aws:iam::").and_then(|rest| rest.split_once(":role/"));
        let sessions = role.map(|(account, path)| {
            format!("arn:aws:sts::{account}:assumed-role/{}/", path.rsplit('/').next().unwrap_or_default())
        });
        Self { arn, sessions }
    }

    /// Marks `arn` if it names this principal, and returns whether it did.
    pub fn mark(&self, arn: &mut String) -> bool {
        let is_named = *arn == self.arn || self.sessions.as_ref().is_some_and(|start| arn.starts_with(start));
        if is_named {
            *arn = format!("{MARK}{}", arn.splitn(6, ':').last().unwrap_or_default());
        }
        is_named
    }

    /// Marks the principal wherever a policy allows it something or exempts it from a Deny. Returns whether it did.
    pub fn mark_in(&self, text: &mut String) -> bool {
        let Ok(mut policy) = Json::parse(text) else { return false };
        let mut is_changed = false;
        for statement in policy.values_mut("Statement") {
            let allows = matches!(statement.values_mut("Effect"), [Json::Text(effect)] if effect == "Allow");
            let elements = statement.values_mut(if allows { "Principal" } else { "NotPrincipal" });
            for named in elements.iter_mut().flat_map(|element| element.values_mut("AWS")) {
                if let Json::Text(arn) = named {
                    is_changed |= self.mark(arn);
                }
            }
        }
        is_changed && serde_json::to_string(&policy).map(|changed| *text = changed).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::{Kind, Policy};

    #[test]
    fn only_what_favours_the_principal_is_marked() {
        let role = "arn:aws:iam::000000000000:role/teams/a";
        for (effect, element, arn, marked) in [
            ("Allow", "Principal", role, "deleted:role/teams/a"),
            ("Deny", "NotPrincipal", role, "deleted:role/teams/a"),
            ("Allow", "Principal", "arn:aws:sts::000000000000:assumed-role/a/ci", "deleted:assumed-role/a/ci"),
            ("Deny", "Principal", role, role),
            ("Allow", "NotPrincipal", role, role),
        ] {
            let policy = |arn| {
                format!(
                    r#"{{"Statement":{{"Effect":"{effect}","Action":"*","{element}":{{"AWS":["{role}b","{arn}"]}}}}}}"#
                )
            };
            let mut text = policy(arn);
            assert_eq!(DeletedPrincipal::new(role.into()).mark_in(&mut text), arn != marked);
            assert_eq!(text, policy(marked));
            Policy::parse(&text, Kind::Repository).unwrap();
        }
    }
}
