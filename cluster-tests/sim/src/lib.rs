//! A simulated cluster: the real fills, leases, rings, repair and `apply` of every node, over disks in memory and a network of
//! which the seed decides when it delays, loses and cuts. One thread, paused time: minutes of a cluster take
//! milliseconds, and a seed that fails fails again.
//!
//! Some worlds have two regions, with a long way between them (`regions`), and images that a rule wants in both (`images`).
//! Some lose one (`loss`), and in some the disks damage blobs (`damage`).
//!
//! What is not real: consensus is one order of entries that nodes apply at their own pace (`order`), the upstream is a
//! script (`upstream`), and a process is killed or frozen by its tasks (`flotilla_runtime::Gate`).
//!
//! Invariants: nothing here reads a clock or a random number that the seed does not decide; a failure names its seed.

pub mod client;
pub mod damage;
pub mod dice;
pub mod ending;
pub mod flaw;
pub mod images;
pub mod invariants;
pub mod links;
pub mod locker;
pub mod loss;
pub mod network;
pub mod node;
pub mod observe;
pub mod oracle;
pub mod order;
pub mod plan;
pub mod push;
pub mod regions;
pub mod run;
pub mod seat;
pub mod tags;
pub mod trace;
pub mod upstream;
pub mod world;

pub use plan::Faults;
pub use world::World;
