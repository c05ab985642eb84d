//! A deterministic cluster simulator. Each node runs the real code for fills, leases, rings, repair and `apply`, on an
//! in-memory disk. The seed decides when the network delays, loses or blocks messages. Everything runs on one thread
//! with paused time, so simulated minutes take milliseconds and a failing seed always fails again.
//!
//! A *world* is one simulated cluster with its clients and its upstream. Start reading at `scenario`, which drives a
//! world; `invariants` has the checks.
//!
//! Some worlds have two distant regions (`regions`) and images that are replicated to both (`images`). Some lose a
//! region (`region_loss`), in some the disks damage blobs (`damage`), and some have a `bucket`. `crowd` simulates
//! rollouts to many nodes instead of a world.
//!
//! Four things are faked. Consensus is a single shared log that each node applies at its own pace (`fake_raft`). The
//! upstream (`upstream`) and the bucket (`bucket::server`) are scripted. A process is killed or frozen by stopping its
//! tasks (`flotilla_runtime::TaskGate`).
//!
//! All clocks and random numbers here must derive from the seed, and every failure must report its seed.

pub mod bandwidth;
pub mod bucket;
pub mod client;
pub mod consensus_handle;
pub mod crowd;
pub mod damage;
pub mod fake_raft;
pub mod final_checks;
pub mod flaw;
pub mod images;
pub mod invariants;
pub mod lease_checker;
pub mod lease_warnings;
pub mod links;
pub mod mesh;
pub mod network;
pub mod node;
pub mod oracle;
pub mod push;
pub mod region_loss;
pub mod regions;
pub mod rng;
pub mod run;
pub mod scenario;
pub mod tags;
pub mod trace;
pub mod upstream;
pub mod world;

pub use scenario::Faults;
pub use world::World;
