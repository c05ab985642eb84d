//! Parses and validates the OCI formats: digests, repository names, tags, manifests, media types, byte ranges and error
//! codes. The crate does no I/O.
//!
//! Start at [`Manifest`], [`Digest`] and [`Reference`]. [`Walk`] and [`AttachmentKind`] say what belongs to an image.

mod attachment;
mod digest;
mod error_code;
mod manifest;
mod platform;
pub mod range;
mod reference;
mod walk;

pub use attachment::{ARCHIVE_HEADER_BYTES, AttachmentKind, SIGNATURE_ENDING, ShortDigest, is_archive, is_unambiguous};
pub use digest::{Algorithm, Digest, InvalidDigest};
pub use error_code::ErrorCode;
pub use manifest::{Descriptor, InvalidManifest, MANIFEST_LIMIT, Manifest, MediaType};
pub use platform::{InvalidPlatform, Platform};
pub use reference::{InvalidReference, Name, Reference, Tag, looks_like_host};
pub use walk::{ImageTooLarge, MAX_IMAGE_MANIFESTS, Walk};
