//! `bench push`: measures pushes compared with docker-registry, and listing and startup times on a node with much
//! content.

mod blobs;
mod images;
mod lists;
mod sender;
mod server;
mod start;

pub use sender::Pusher;

use crate::Case;

pub const REPOSITORY: &str = "own/bench";

pub const CASES: &[(&str, Case)] = &[
    ("blob", blobs::one_client),
    ("blobs", blobs::eight_clients),
    ("images", images::small_images),
    ("layered", images::on_a_shared_base),
    ("tags", lists::tags),
    ("repositories", lists::repositories),
    ("start", start::with_blobs),
];
