//! Encryption at rest. [`Keys`] manages the keys, [`DataKeys`] supplies them to the blob store and closes the
//! repositories whose key cannot be used, and [`ExternalKeys`] talks to an external key service. See
//! `docs/design/encryption.md`.

pub(crate) mod data_keys;
mod external;
mod key_copies;

pub use data_keys::DataKeys;
pub use external::{ExternalKeys, KmsConfig};
