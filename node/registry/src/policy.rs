//! The IAM policy language: which principal may perform which action on which resource, under which conditions.
//!
//! A text is parsed once, strictly, into a [`Policy`]. [`Policies`] holds the policies of one principal or resource,
//! indexed by action. [`PolicySet`] combines all policies that apply to one decision. This module does not know where
//! policies are stored, or which principal is root.
//!
//! Invariants:
//! - An explicit Deny wins.
//! - A condition with an unknown operator or key never grants access: a Deny with such a condition applies, and an
//!   Allow does not.

mod condition;
mod corrections;
mod deleted;
mod document;
mod element;
mod instant;
mod json;
mod keys;
pub mod managed;
mod pattern;
mod policies;
mod policy_set;
mod reach;
mod request;
mod review;
mod service_keys;
mod spellings;
mod statement;
#[cfg(test)]
mod tests;

pub use corrections::Correction;
pub use deleted::DeletedPrincipal;
pub use document::{InvalidPolicy, Kind, MAX_BYTES, Policy};
pub use policies::{DecidingStatement, Policies};
pub use policy_set::{Evaluation, PolicyDecision, PolicySet};
pub use request::{CallKeys, ConditionContext, NO_KEYS, NO_TAGS, Request, ResourceScope, Subject, SubjectKind, Tags};
pub use review::{IdleActions, TrustedIssuer};
pub use spellings::CONTENT_READS;

/// Three-valued logic, ordered so that "and" is the minimum and "or" the maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Truth {
    No,
    /// The result depends on an unsupported operator or key, or on a value that cannot be determined.
    Unknown,
    Yes,
}

impl Truth {
    fn not(self) -> Self {
        match self {
            Self::No => Self::Yes,
            Self::Unknown => Self::Unknown,
            Self::Yes => Self::No,
        }
    }
}

impl From<bool> for Truth {
    fn from(yes: bool) -> Self {
        if yes { Self::Yes } else { Self::No }
    }
}
