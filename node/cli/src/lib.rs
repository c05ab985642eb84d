//! The client commands of the `flotilla` binary. They reach a node only through its HTTP APIs, and this crate depends
//! on no server crate.
//!
//! Start at `command.rs`, which lists the commands, and `run.rs`, which dispatches each command to its module.
//!
//! Invariants:
//! - Commands look settings up in an [`Environment`] that is passed in. Only [`run`] and [`connect`] read the process's
//!   own environment.
//! - Standard output carries only results: tables, or the API's JSON with `--json`. Notes go to standard error.
//! - Control characters in text from a server never reach the terminal.
//! - Every wait is bounded.

mod admin;
mod apply;
mod audit;
mod authority;
mod cache;
mod client;
mod command;
mod credential_provider;
mod divergence;
mod doctor;
mod dr;
mod drill;
mod env;
mod error;
mod events;
mod explain;
#[cfg(test)]
mod fake_node;
mod holder;
mod image;
mod input;
mod instant;
mod key;
mod lifecycle;
mod login;
mod mirror;
mod node;
mod options;
mod output;
mod policy;
mod private_file;
mod progress;
mod quota;
mod replication;
mod repository;
mod rewrite;
mod role;
mod rule;
mod run;
mod scrub;
mod secret;
mod session;
mod settings;
mod status;
mod template;
mod token;
mod transport;
mod upgrade;
mod user;
mod whole_file;
mod yaml;

pub use admin::{AdminOptions, usual_folder};
pub use apply::{ApplyOptions, TemplateError};
pub use audit::AuditOptions;
pub use authority::CaCommand;
pub use cache::{Budget, CacheCommand, EvictOptions, JobsOptions, WarmOptions};
pub use client::{CallError, Client};
pub use command::ClientCommand;
pub use credential_provider::{CredentialProviderOptions, DockerAction};
pub use divergence::DivergenceOptions;
pub use doctor::{Check, DoctorOptions, Verdict, examine_machine};
pub use dr::{DrCommand, PromoteOptions};
pub use drill::DrillOptions;
pub use env::EnvCommand;
pub use error::{CliError, EXIT_CONFIG};
pub use events::{AddEventRule, EventRuleCommand, EventsCommand, TailOptions};
pub use flotilla_aws::sigv4::Credentials;
pub use holder::HolderPolicyCommand;
pub use image::{CopyError, ExportOptions, ImageCommand, ImportOptions, Puller};
pub use key::KeyCommand;
pub use lifecycle::LifecycleCommand;
pub use mirror::{CheckOptions, MirrorCommand, MirrorOptions};
pub use node::{DrainOptions, NodeCommand};
pub use options::ClientOptions;
pub use output::{age, facts, table};
pub use policy::PolicyCommand;
pub use progress::{Progress, Step};
pub use quota::QuotaCommand;
pub use replication::{BackfillCommand, ReplicationCommand};
pub use repository::RepositoryCommand;
pub use rewrite::RewriteOptions;
pub use role::RoleCommand;
pub use rule::{RuleCommand, RuleOptions};
pub use run::{connect, main, run};
pub use secret::{PutSecret, SecretCommand};
pub use settings::{CredentialsError, Environment, read_credentials};
pub use status::StatusOptions;
pub use template::{TemplateCommand, TemplateFields};
pub use token::TokenCommand;
pub use transport::{Endpoint, InvalidEndpoint, TransportError};
pub use upgrade::UpgradeCommand;
pub use user::UserCommand;
