use std::{io, process::ExitCode};

use flotilla_base::{causes, count_with};
use flotilla_cli::CliError;
use flotilla_consensus::FormerLogError;
use flotilla_oci::Digest;

use crate::divergence_point::DivergencePointError;

/// An error from `flotilla dr divergence`, which lists lost changes and pushes lost images again.
#[derive(Debug, thiserror::Error)]
pub(super) enum DivergenceError {
    #[error(transparent)]
    DivergencePoint(#[from] DivergencePointError),
    #[error(transparent)]
    Log(#[from] FormerLogError),
    #[error(transparent)]
    Node(Box<CliError>),
    #[error("'{0}' names no image: write REPOSITORY:TAG or REPOSITORY@DIGEST")]
    Name(String),
    #[error("'{0}' names no tag: write --as REPOSITORY:TAG")]
    NoTag(String),
    #[error(
        "no push of '{0}' is listed: run `flotilla dr divergence` to see the list, and use --after to see \
         later entries"
    )]
    Unlisted(String),
    #[error("the log has no manifest of {0}: push the image again from where it was built")]
    NoManifest(Digest),
    #[error(
        "{} on no reachable node, including {first}: also start the nodes that were left \
         behind, or push the image again from where it was built",
        count_with(*.count as u64, "layer", "is", "are")
    )]
    NoLayers { count: usize, first: Digest },
    #[error(
        "'{name}' now points to {current}: use --force to move the tag to the replayed image, or --as \
         REPOSITORY:TAG to replay it under another name"
    )]
    TagTaken { name: String, current: String },
    #[error(
        "several images were pushed as '{0}', and an immutable tag may have refused the later ones: choose one with \
         --replay REPOSITORY@DIGEST --as {0}"
    )]
    Ambiguous(String),
    #[error("cannot start the runtime")]
    Runtime(#[source] io::Error),
}

impl From<CliError> for DivergenceError {
    fn from(error: CliError) -> Self {
        Self::Node(Box::new(error))
    }
}

impl DivergenceError {
    /// Returns the exit code, following the conventions of the other commands.
    pub(super) fn exit_code(&self) -> ExitCode {
        match self {
            Self::Node(error) => error.exit_code(),
            Self::Name(_) | Self::NoTag(_) => ExitCode::from(2),
            _ => ExitCode::FAILURE,
        }
    }

    /// Formats the error with its causes, without repeating any.
    pub(super) fn chain(&self) -> String {
        match self {
            Self::Node(error) => error.chain(),
            error => causes(error),
        }
    }
}
