//! The web console. It turns a browser's request into calls of the AWS API's operations, and their results into HTML.
//!
//! The crate does no I/O and knows no part of the server. It reaches the registry only through [`Backend`], so each
//! action passes the same checks and leaves the same audit record as a call from the `aws` command. Start reading at
//! `routes.rs`.
//!
//! Invariants:
//! - Only a template can produce `Html`, and templates escape every text.
//! - Only a POST request with the session's CSRF token changes anything.

mod assets;
mod backend;
mod chart;
mod context;
mod form;
mod format;
mod html;
mod page;
mod pages;
mod routes;
mod session;
mod sign_on;
mod url;
mod widgets;

pub use backend::{ApiError, Backend, Call, ConsoleSession, Credential, PageRequest, Scope, Turn};
pub use routes::{ROOT, serve};
pub use session::session_token;
pub use sign_on::{Callback, Departure, Offer, OfferedRole, SignOn};
