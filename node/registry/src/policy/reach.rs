//! Finds the beginnings of the repository names for which policies might allow an action. A listing then skips all
//! other repositories without evaluating a policy for each.
//!
//! Invariant: the result may cover too many names, but never too few.

use super::{
    Policies, Subject,
    pattern::{Part, Pattern},
    statement::{Effect, Statement},
};

/// The text before the name in a repository's ARN. It occurs only once there, because a name has no colon.
const BEFORE_NAME: &[u8] = b":repository/";

impl Policies {
    /// Returns texts of which a repository's name must begin with one, for these policies to allow `action` on it. The
    /// empty text covers all names. Conditions and Deny statements are ignored.
    pub fn name_beginnings(&self, subject: &Subject<'_>, action: &str) -> Vec<String> {
        let might_allow = |statement: &&Statement| {
            statement.effect == Effect::Allow
                && statement.actions.cover(action)
                && statement.principals.as_ref().is_none_or(|principals| principals.cover(subject, false))
        };
        let beginnings = |statement: &Statement| match &statement.resources {
            Some(resources) if !resources.negated => resources.patterns.iter().map(name_beginning).collect(),
            _ => vec![String::new()],
        };
        self.statements().filter(might_allow).flat_map(beginnings).collect()
    }
}

/// Returns the start of the name in a pattern for repositories, up to its first wildcard or variable.
fn name_beginning(pattern: &Pattern) -> String {
    let fixed: &[u8] = match pattern {
        Pattern::Fixed(bytes) => bytes,
        Pattern::WithVariables(parts) => match parts.first() {
            Some(Part::Bytes(bytes)) => bytes,
            _ => &[],
        },
    };
    let at = fixed.windows(BEFORE_NAME.len()).position(|window| window == BEFORE_NAME);
    let name = at.and_then(|at| fixed.get(at + BEFORE_NAME.len()..)).unwrap_or_default();
    // A pattern stores each wildcard as a byte outside ASCII.
    name.iter().take_while(|byte| byte.is_ascii()).map(|byte| char::from(*byte)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::policy::{element::Resources, pattern::matches};

    #[test]
    fn the_beginning_ends_at_the_first_wildcard_or_variable() {
        for (resource, expected) in [
            ("arn:aws:ecr:*:*:repository/team/*", "team/"),
            ("arn:aws:ecr:eu-west-1:000000000000:repository/team/app", "team/app"),
            ("arn:aws:ecr:*:*:repository/home/${aws:username}/*", "home/"),
            ("arn:aws:ecr:*:*:repository/t?am/*", "t"),
            ("arn:aws:ecr:*/team/*", ""),
            ("*", ""),
        ] {
            assert_eq!(name_beginning(&Resources::pattern(resource, true).unwrap()), expected, "{resource}");
        }
    }

    proptest! {
        #[test]
        fn every_name_that_a_pattern_matches_has_its_beginning(
            resource in r"(\*|arn:aws:ecr:\*|arn:aws:ecr::1)(:repository/|\*|repository/)[ab/*?]{0,4}",
            name in "(repository/)?[ab/]{1,3}",
        ) {
            if let Some(pattern @ Pattern::Fixed(bytes)) = &Resources::pattern(&resource, true)
                && matches(bytes, format!("arn:aws:ecr::1:repository/{name}").as_bytes(), false)
            {
                prop_assert!(name.starts_with(&name_beginning(pattern)));
            }
        }
    }
}
