//! Vulnerability scans with the real Trivy, and the alerts that follow from them.

mod alerts;
mod cluster;
mod databases;
mod exemptions;
mod failures;
mod findings;
pub(crate) mod fixture;
mod gates;
mod in_use;
mod parity;
