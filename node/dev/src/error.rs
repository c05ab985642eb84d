use std::io;

use flotilla_service::ServiceError;
use flotilla_storage::data_folder::FolderError;

/// Why `flotilla dev` failed.
#[derive(Debug, thiserror::Error)]
pub enum DevError {
    #[error("{0}")]
    Usage(String),
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error("cannot start the runtime")]
    Runtime(#[source] io::Error),
    #[error("cannot listen for signals")]
    Signals(#[source] io::Error),
    #[error("cannot create the default rules")]
    DefaultRules(#[source] ServiceError),
}
