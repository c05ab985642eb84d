//! Commands that manage identities and credentials: users, roles, policies, access keys, logins and upstream secrets.

pub(crate) mod console;
pub(crate) mod credential_provider;
pub(crate) mod env;
pub(crate) mod holder;
pub(crate) mod key;
pub(crate) mod login;
pub(crate) mod login_options;
pub(crate) mod policy;
mod policy_name;
pub(crate) mod robot;
pub(crate) mod role;
pub(crate) mod secret;
pub(crate) mod sign_on;
pub(crate) mod team;
mod trust;
pub(crate) mod user;
