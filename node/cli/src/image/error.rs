use std::path::PathBuf;

use http::StatusCode;

/// Why copying images failed.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The node answered with an error status.
    #[error("{what}: {status}: {why} (request {request_id})")]
    Refused { what: String, status: StatusCode, why: String, request_id: String },
    #[error("the node does not serve a part of {image} (`flotilla explain {image}` says why)")]
    Part { image: String, source: Box<CopyError> },
    #[error("{what} does not match its digest")]
    Mismatch { what: String },
    #[error("the transfer of {what} was interrupted repeatedly")]
    Interrupted { what: String },
    #[error("{what} is not a valid manifest")]
    Manifest {
        what: String,
        #[source]
        source: flotilla_oci::InvalidManifest,
    },
    #[error("{image} has no platform '{wanted}', only {}", platforms.join(", "))]
    NoPlatform { image: String, wanted: String, platforms: Vec<String> },
    #[error("{} {why}", path.display())]
    Archive { path: PathBuf, why: String },
    #[error("the node sent an invalid response to an upload")]
    Upload,
}
