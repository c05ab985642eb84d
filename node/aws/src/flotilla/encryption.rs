//! The state of encryption at rest.

use crate::shape::shapes;

shapes! {
    EncryptionStatus {
        /// Whether repositories without a KMS key are encrypted with the cluster's key.
        aes256: bool,
        /// The number of KMS keys, built-in and external.
        keys: u64,
        /// The nodes that still have blobs to encrypt, decrypt or give other keys.
        conversions: Vec<Conversion>,
    }

    /// One node's progress in bringing its blobs in line with the keys of their repositories.
    Conversion {
        node_name: String,
        /// The size of the blobs that the running pass has finished. It equals `bytes_total` between passes.
        bytes_done: u64,
        /// The size of all blobs of that pass.
        bytes_total: u64,
        /// The number of blobs that could not be converted yet.
        blobs_waiting: u64,
    }
}
