//! `flotilla agent`, as a machine's engine sees it. Blobs of at most 32 KiB only pass through an agent, so these tests
//! use larger ones.

mod cache;
mod decisions;
mod encrypted;
mod endpoints;
mod fixture;
mod misled;
mod patience;
mod sharing;
mod trust;
