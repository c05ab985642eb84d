//! The error of one run of a background job.

use flotilla_base::store::StoreError;
use flotilla_consensus::ProposeError;
use flotilla_transfer::TransferError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    #[error("the state cannot be read")]
    State(#[from] StoreError),
    #[error("the blob store failed")]
    Transfer(#[from] TransferError),
    #[error("what this node has placed could not be recorded")]
    Propose(#[from] ProposeError),
}
