//! The client commands of the `flotilla` binary. They reach a node only through its HTTP APIs, and this crate depends
//! on no server crate.
//!
//! Start at `command.rs`, which lists the commands, and `run.rs`, which dispatches each command to its module.
//! `conventions.rs`, `names.rs` and `wording.rs` make all commands agree in their spellings, names and errors.
//!
//! Invariants:
//! - Commands look settings up in an [`Environment`] that is passed in. Only [`run`], [`connect`],
//!   [`check_variables`], [`default_data_folder`] and [`ChartCommand::run`] read the process's own environment.
//! - Standard output carries only results: tables, or the API's JSON with `--json`. Notes go to standard error.
//! - Control characters in text from a server never reach the terminal (`output/terminal.rs`).
//! - Every wait is bounded.

mod access;
mod admin;
mod apply;
mod chart;
mod client;
mod cluster;
mod command;
mod conventions;
mod dr;
mod error;
#[cfg(test)]
mod fake_node;
mod files;
mod image;
mod in_use;
mod mirror;
mod names;
mod options;
mod output;
mod registry;
mod rewrite;
mod run;
mod session;
mod settings;
mod time_arg;
mod wording;

pub use access::{
    credential_provider::{CredentialProviderOptions, DockerAction},
    env::EnvCommand,
    holder::HolderPolicyCommand,
    key::KeyCommand,
    policy::PolicyCommand,
    role::RoleCommand,
    secret::{PutSecret, SecretCommand},
    sign_on::LoginOptions,
    user::UserCommand,
};
pub use admin::{AdminOptions, default_data_folder};
pub use apply::{ApplyOptions, TemplateError};
pub use chart::ChartCommand;
pub use client::{
    Answer, CallError, Client, ReplyStream,
    transport::{Endpoint, InvalidEndpoint, TransportError},
};
pub use cluster::{
    audit::AuditOptions,
    authority::CaCommand,
    doctor::{Check, CheckStatus, DoctorOptions, examine_machine},
    node::{DrainOptions, NodeCommand},
    status::StatusOptions,
    token::TokenCommand,
    upgrade::UpgradeCommand,
};
pub use command::ClientCommand;
pub use conventions::{FLAGS, PREFIX_CHECKED_BY_API, VERBS, with_conventions};
pub use dr::{DrCommand, PromoteOptions, divergence::DivergenceOptions, drill::DrillOptions};
pub use error::{CliError, EXIT_CONFIG};
pub use files::{
    local_path::{check_arguments, check_path, check_variables},
    output_file::is_special_file,
};
pub use flotilla_aws::sigv4::Credentials;
pub use image::{CopyError, ExportOptions, ImageCommand, ImportOptions, Puller, PullsOptions};
pub use in_use::InUseCommand;
pub use mirror::{CheckOptions, MirrorCommand, MirrorOptions};
pub use options::ClientOptions;
pub use output::{
    age, facts,
    progress::{ByteProgress, Progress, ProgressUpdate},
    table,
};
pub use registry::{
    cache::{Budget, CacheCommand, EvictOptions, JobsOptions, WarmOptions},
    events::{EventRuleCommand, EventRuleOptions, EventsCommand, TailOptions},
    lifecycle::LifecycleCommand,
    quota::QuotaCommand,
    replication::{BackfillCommand, ReplicationCommand},
    repository::RepositoryCommand,
    rule::{RuleCommand, RuleOptions},
    template::{TemplateCommand, TemplateFields},
};
pub use rewrite::RewriteOptions;
pub use run::{connect, main, run};
pub use settings::{CredentialsError, Environment, read_credentials};
pub use wording::ArgumentNames;
