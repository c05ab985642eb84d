use std::{io, process::ExitCode};

use flotilla_base::causes;
use flotilla_cli::CliError;
use flotilla_consensus::FormerLogError;
use flotilla_oci::Digest;

use crate::parting::PartingError;

/// Why nothing is listed, or no image was pushed again.
#[derive(Debug, thiserror::Error)]
pub(super) enum DivergenceError {
    #[error(transparent)]
    Parting(#[from] PartingError),
    #[error(transparent)]
    Log(#[from] FormerLogError),
    #[error(transparent)]
    Node(Box<CliError>),
    #[error("'{0}' names no image: write REPOSITORY:TAG or REPOSITORY@DIGEST")]
    Name(String),
    #[error("'{0}' names no tag: write --as REPOSITORY:TAG")]
    NoTag(String),
    #[error("no push of '{0}' is in the list: `flotilla dr divergence` shows it, and --after what is behind its end")]
    Unlisted(String),
    #[error("the log has no manifest of {0}: push the image from where it was made")]
    NoManifest(Digest),
    #[error(
        "{count} layers are on no node that answers, {first} among them: start the nodes that were left behind too, or push the \
         image from where it was made"
    )]
    NoLayers { count: usize, first: Digest },
    #[error(
        "'{name}' names {held} by now: --force gives the tag to the void image, --as REPOSITORY:TAG gives that another name"
    )]
    Taken { name: String, held: String },
    #[error("cannot start the runtime")]
    Runtime(#[source] io::Error),
}

impl From<CliError> for DivergenceError {
    fn from(error: CliError) -> Self {
        Self::Node(Box::new(error))
    }
}

impl DivergenceError {
    /// Exit codes are those of the other commands.
    pub(super) fn exit_code(&self) -> ExitCode {
        match self {
            Self::Node(error) => error.exit_code(),
            Self::Name(_) | Self::NoTag(_) => ExitCode::from(2),
            _ => ExitCode::FAILURE,
        }
    }

    /// With its causes, each said once.
    pub(super) fn chain(&self) -> String {
        match self {
            Self::Node(error) => error.chain(),
            error => causes(error),
        }
    }
}
