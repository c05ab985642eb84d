//! Inputs for vulnerability scans: small databases in Trivy's format, and images with real package lists.

mod bolt;
mod database;
pub mod images;

pub use database::{Advisories, DATABASE_HOST, DATABASE_NAME, FALLBACK_HOST, artifact, gzip};
