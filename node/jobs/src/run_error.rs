//! The error of one run of a background job.

use flotilla_base::store::StoreError;
use flotilla_consensus::ProposeError;
use flotilla_transfer::TransferError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    #[error("failed to read the replicated state")]
    State(#[from] StoreError),
    #[error("the blob store failed")]
    Transfer(#[from] TransferError),
    #[error("failed to record a change in the replicated state")]
    Propose(#[from] ProposeError),
}
