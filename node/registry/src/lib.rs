//! The registry's rules, as values and pure functions: what a name maps to, what a new repository is made of, which tag
//! may move, why something is refused. It holds no data, reads no clock and knows no wire format.

pub mod access;
pub mod cache_rule;
pub mod document;
pub mod event;
pub mod image;
pub mod lifecycle;
pub mod mapping;
mod node;
pub mod policy;
mod prefix;
mod quota;
mod refusal;
mod replication;
pub mod repository;
mod sealed;
pub mod secret;
mod settings;
pub mod template;
pub mod upstream;

pub use flotilla_base::Glob;
pub use node::{Member, NodeRecord, NodeState};
pub use prefix::{InvalidPrefix, Prefix};
pub use quota::Quota;
pub use refusal::Refusal;
pub use replication::ReplicationFailure;
pub use repository::Repository;
pub use sealed::Sealed;
pub use settings::{RepositoryCreation, Settings};
