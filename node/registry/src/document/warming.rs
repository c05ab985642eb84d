//! Warming jobs: images that the cluster fetches in the background on a caller's behalf.

use flotilla_base::Timestamp;
use flotilla_oci::{Name, Reference};
use serde::{Deserialize, Serialize};

use super::Requester;

/// A job that fetches a list of images into the cache in advance, with its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warming {
    pub id: String,
    pub by: Requester,
    /// The platforms to fetch, as `os/architecture[/variant]`; empty means all platforms of an index.
    pub platforms: Vec<String>,
    /// Whether the images are fetched onto every node.
    pub everywhere: bool,
    /// The images that the job still has to fetch, in order. An image leaves this list once it is cached or has failed.
    pub waiting: Vec<WarmingImage>,
    pub held_images: u32,
    /// Total size of the finished images, summed over all nodes.
    pub held_bytes: u64,
    pub failed: Vec<FailedImage>,
    /// How the job ended; `None` while it is running.
    pub end: Option<WarmingEnd>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmingImage {
    pub repository: Name,
    pub reference: Reference,
    /// Bytes cached so far, summed over all nodes.
    pub held_bytes: u64,
    /// Number of consecutive attempts that made no progress.
    pub failures: u8,
    /// The earliest time for the next attempt.
    pub not_before: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedImage {
    pub repository: Name,
    pub reference: Reference,
    /// Why the last attempt failed.
    pub reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WarmingEnd {
    /// Every image is cached or has failed.
    Done,
    Cancelled,
}
