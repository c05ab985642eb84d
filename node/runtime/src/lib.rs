//! A node's access to its machine: time, randomness, threads, disk and tasks. Start at [`Host`], which bundles them
//! all, so that a simulation can replace them with a single value. The crate also has small utilities such as
//! [`SingleFlight`], [`TtlCache`] and [`Throttle`].

mod backoff;
mod blocking;
mod clock;
mod disk;
mod durable;
mod entropy;
#[cfg(any(test, feature = "test-support"))]
mod gate;
mod host;
mod join;
mod lines;
mod published;
mod recent;
pub mod signals;
mod single_flight;
mod stream;
mod tasks;
mod throttle;
mod trail;

pub use backoff::Backoff;
pub use blocking::Blocking;
pub use clock::Clock;
pub use disk::{Disk, File, RealDisk, Stat, Usage};
#[cfg(any(test, feature = "test-support"))]
pub use disk::{Fault, MemoryDisk};
pub use durable::{read_file, write_file, write_private_file};
pub use entropy::Entropy;
#[cfg(any(test, feature = "test-support"))]
pub use gate::Gate;
pub use host::Host;
pub use join::join;
pub use lines::{LineLimits, Lines, LinesRead};
pub use published::{Published, Publisher};
pub use recent::Recent;
pub use single_flight::{Flight, Lead, SingleFlight};
pub use stream::{BoxFuture, ByteStream, StreamError};
pub use tasks::{Drain, TASKS_DEADLINE, Tasks};
pub use throttle::Throttle;
pub use trail::Trail;
