//! Runs Trivy as a confined child process, and keeps its databases on this node's disk. The crate knows nothing about
//! the cluster: its caller supplies the bytes of images and databases. Start reading at [`Scanner`].
//!
//! Trivy keeps what it finds in an image's layers in a cache file. With that file, a later scan needs no layers and
//! still has the same findings. See `docs/design/scanning.md`.
//!
//! Invariants:
//! - Trivy exits with 0 and reports nothing in many cases in which it checked nothing. Such a result is never taken as
//!   clean.
//! - Trivy's output is not trusted, because a crafted image may have taken control of the process.

mod canary;
mod config;
mod database;
mod error;
mod image_scan;
mod java;
mod pipe;
mod report;
pub mod sandbox;
mod scanner;
mod system_files;
mod trivy;
mod vex;
mod workspace;

pub use config::ScanningConfig;
pub use database::{Database, DatabaseKind};
pub use error::ScanError;
pub use image_scan::{Analysis, ImageScan};
pub use pipe::Pipe;
pub use report::{Matched, UNKNOWN_SYSTEM};
pub use scanner::Scanner;
pub use system_files::has_system_files;
pub use workspace::Workspace;
