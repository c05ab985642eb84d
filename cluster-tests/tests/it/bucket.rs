//! Object storage: the client against real servers, and clusters that keep their blobs in MinIO.

mod capacity;
mod client;
mod fixture;
mod objects;
mod skipped_blobs;
mod switching;
mod wrong_endpoint;
