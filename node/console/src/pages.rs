//! The pages, one module for each subject. `routes.rs` has their paths.

pub(crate) mod affected;
mod agents;
pub(crate) mod audit;
pub(crate) mod backups;
pub(crate) mod blocks;
pub(crate) mod cache_rules;
pub(crate) mod cluster;
mod credential_fields;
mod durability;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod findings;
pub(crate) mod gates;
pub(crate) mod identities;
pub(crate) mod image;
pub(crate) mod image_content;
mod image_signatures;
mod image_uses;
pub(crate) mod images;
pub(crate) mod keys;
pub(crate) mod lifecycle;
pub(crate) mod migrations;
pub(crate) mod overview;
pub(crate) mod permissions;
pub(crate) mod pulls;
pub(crate) mod remotes;
pub(crate) mod replication;
pub(crate) mod repositories;
mod repository_fields;
pub(crate) mod repository_list;
pub(crate) mod repository_scanning;
pub(crate) mod robots;
pub(crate) mod rollouts;
pub(crate) mod scanning;
pub(crate) mod secrets;
pub(crate) mod signing;
pub(crate) mod team_form;
pub(crate) mod teams;
pub(crate) mod templates;
mod unnamed_rules;
pub(crate) mod usage;

/// The names that nearly every page uses.
mod prelude {
    pub(super) use flotilla_aws::{ErrorCode, ecr::*, flotilla::*};
    pub(super) use flotilla_base::shell_quote;

    pub(super) use crate::{
        ApiError, Scope,
        context::Context,
        form::{Choice, Control, Field, Form, Step, filter, flotilla_command},
        format::{bytes, count, number, sentence, short_digest, words},
        html::*,
        page::{Link, Outcome, Page, Reply},
        url::{image_url, repository_url, url},
        widgets::*,
    };

    /// The number of rows on one page of a listing.
    pub(super) const PAGE_SIZE: i64 = 50;
}
