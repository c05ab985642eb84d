//! The scope of a Bearer token, which says what the token may be used for. It names repositories as the client
//! requested them, before they are mapped to local ones. The syntax is that of the distribution spec.

use flotilla_oci::Name;
use serde::{Deserialize, Serialize};

/// Maximum number of scopes in a token. Clients need only a few. In a push, for example, docker asks for one more scope
/// for each repository from which it reuses blobs.
const GRANTS_MAX: usize = 16;

/// Maximum total length of the `scope` parameters, enough for sixteen names of maximum length.
const TEXT_LIMIT_BYTES: usize = 5 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Grant {
    /// Access to a repository. `name` is the name as the client sent it, which may differ from the local repository
    /// that it maps to. A grant with neither right says that the client has announced a deletion.
    Repository {
        name: Name,
        pull: bool,
        push: bool,
    },
    Catalog,
}

/// The scope that a request needs from its token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredScope<'a> {
    /// Any valid credential is enough.
    SignIn,
    Catalog,
    Pull(&'a Name),
    Push(&'a Name),
}

/// The requests that a credential covers. The principal's permissions are checked separately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Covers all requests. Only Bearer tokens have a limited scope, so this applies to access keys, login tokens and
    /// callers without credentials.
    Everything,
    Only(Vec<Grant>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many scopes: at most {GRANTS_MAX}, and {TEXT_LIMIT_BYTES} bytes")]
pub struct TooManyScopes;

impl Scope {
    pub fn covers(&self, wanted: RequiredScope<'_>) -> bool {
        let Self::Only(grants) = self else { return true };
        grants.iter().any(|grant| match (grant, wanted) {
            (Grant::Repository { name, pull: true, .. }, RequiredScope::Pull(requested))
            | (Grant::Repository { name, push: true, .. }, RequiredScope::Push(requested)) => name == requested,
            (Grant::Catalog, RequiredScope::Catalog) => true,
            _ => false,
        }) || wanted == RequiredScope::SignIn
    }

    /// Returns whether the client has asked for the action `delete`. A deletion itself needs `push`.
    pub fn announces_deletion(&self, name: &Name) -> bool {
        matches!(self, Self::Only(grants) if grants.contains(&Grant::deletion(name.clone())))
    }
}

impl Grant {
    /// Parses the `scope` parameters of a token request. Each may contain several scopes separated by spaces. Unknown
    /// scopes are ignored, as in other registries, because some clients request more than they need.
    ///
    /// # Errors
    /// Fails if there are too many scopes, or if their text is too long.
    pub fn parse<'a>(parameters: impl IntoIterator<Item = &'a str>) -> Result<Vec<Self>, TooManyScopes> {
        let (mut grants, mut bytes, mut count) = (Vec::new(), 0, 0);
        for parameter in parameters {
            bytes += parameter.len();
            for text in parameter.split(' ').filter(|text| !text.is_empty()) {
                let parsed = Self::parse_one(text).unwrap_or_default();
                count += parsed.len().max(1);
                if bytes > TEXT_LIMIT_BYTES || count > GRANTS_MAX {
                    return Err(TooManyScopes);
                }
                grants.extend(parsed);
            }
        }
        Ok(grants)
    }

    const fn deletion(name: Name) -> Self {
        Self::Repository { name, pull: false, push: false }
    }

    fn parse_one(text: &str) -> Option<Vec<Self>> {
        let (kind, rest) = text.split_once(':')?;
        let (name, actions) = rest.rsplit_once(':')?;
        let has = |wanted| actions.split(',').any(|action| action == wanted || action == "*");
        match kind {
            // docker's plugins are repositories too.
            "repository" | "repository(plugin)" => {
                let (name, pull, push) = (name.parse::<Name>().ok()?, has("pull"), has("push"));
                let deletion =
                    actions.split(',').any(|action| action == "delete").then(|| Self::deletion(name.clone()));
                let access = (pull || push).then_some(Self::Repository { name, pull, push });
                Some(access.into_iter().chain(deletion).collect())
            }
            "registry" if name == "catalog" && has("*") => Some(vec![Self::Catalog]),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(name: &str, pull: bool, push: bool) -> Grant {
        Grant::Repository { name: name.parse().unwrap(), pull, push }
    }

    #[test]
    fn scopes_are_parsed() {
        for (text, grants) in [
            ("repository:a/b:pull", vec![grant("a/b", true, false)]),
            ("repository:a/b:pull,push", vec![grant("a/b", true, true)]),
            ("repository:a/b:*", vec![grant("a/b", true, true)]),
            ("repository:a:delete,pull,push", vec![grant("a", true, true), grant("a", false, false)]),
            ("repository:a:other", vec![]),
            ("repository:a:pull  repository:b:push", vec![grant("a", true, false), grant("b", false, true)]),
            ("repository(plugin):a/b:pull", vec![grant("a/b", true, false)]),
            ("registry:catalog:*", vec![Grant::Catalog]),
            ("repository:UPPER:pull", vec![]),
            ("repository:a", vec![]),
            ("registry:other:*", vec![]),
            ("", vec![]),
        ] {
            assert_eq!(Grant::parse([text]), Ok(grants), "{text}");
        }
        let two = ["repository:a:pull", "repository:b:pull"];
        assert_eq!(Grant::parse(two).unwrap().len(), 2);
    }

    #[test]
    fn scopes_are_bounded_in_number_and_length() {
        let many = |n: usize| vec!["repository:a:pull"; n];
        assert_eq!(Grant::parse(many(16)).unwrap().len(), 16);
        assert_eq!(Grant::parse(many(17)), Err(TooManyScopes));
        assert_eq!(Grant::parse([many(17).join(" ").as_str()]), Err(TooManyScopes));
        assert_eq!(Grant::parse(["x".repeat(TEXT_LIMIT_BYTES + 1).as_str()]), Err(TooManyScopes));
    }

    #[test]
    fn a_scope_covers_only_its_grants() {
        let (a, b): (Name, Name) = ("a".parse().unwrap(), "b".parse().unwrap());
        let pull = Scope::Only(vec![grant("a", true, false)]);
        for (wanted, covered) in [
            (RequiredScope::SignIn, true),
            (RequiredScope::Pull(&a), true),
            (RequiredScope::Push(&a), false),
            (RequiredScope::Pull(&b), false),
            (RequiredScope::Catalog, false),
        ] {
            assert_eq!(pull.covers(wanted), covered, "{wanted:?}");
            assert!(Scope::Everything.covers(wanted));
            assert_eq!(Scope::Only(vec![]).covers(wanted), wanted == RequiredScope::SignIn, "{wanted:?}");
        }
        let rest = Scope::Only(vec![grant("a", false, true), Grant::Catalog]);
        assert!(
            rest.covers(RequiredScope::Push(&a))
                && rest.covers(RequiredScope::Catalog)
                && !rest.covers(RequiredScope::Pull(&a))
        );
    }
}
