//! The files that keep Trivy from skipping JAR files.
//!
//! Trivy looks up most JARs in its Java index. If the lookup fails, Trivy silently drops the JAR and all JARs inside
//! it, so an application with a vulnerable library would appear to be clean.

/// Stands in for the Java index while there is none. It is an SQLite database with two empty tables:
/// `artifacts(id, group_id, artifact_id)` and `indices(artifact_id, version, sha1, archive_type)`.
pub(crate) const EMPTY_INDEX: &[u8] = include_bytes!("java/empty-index.sqlite");

/// A JAR that Trivy reports as [`CANARY_PACKAGE`] only if it can read the index. It holds one `pom.properties` file.
pub(crate) const CANARY: &[u8] = include_bytes!("java/canary.jar");

pub(crate) const CANARY_PACKAGE: &str = "pkg:maven/example/canary@1";
