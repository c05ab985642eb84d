//! Runs Trivy as a confined child process, and keeps its databases on this node's disk. The crate knows nothing about
//! the cluster: its caller supplies the bytes of images and databases. Start reading at [`Scanner`].
//!
//! A scan has two steps. Trivy first lists an image's packages in an SBOM, and then matches that SBOM against the
//! vulnerability database. Only the first step reads layers. See `docs/design/scanning.md`.
//!
//! Invariants:
//! - Trivy exits with 0 and reports nothing in many cases in which it checked nothing. Such a result is never taken as
//!   clean.
//! - Trivy's output is not trusted, because a crafted image may have taken control of the process.

mod canary;
mod config;
mod database;
mod error;
mod java;
mod report;
pub mod sandbox;
mod scanner;
mod trivy;
mod workspace;

pub use config::ScanningConfig;
pub use database::{Database, DatabaseKind};
pub use error::ScanError;
pub use scanner::{Matched, Scanner};
pub use workspace::Workspace;
