//! A node's access to its machine: time, randomness, threads, disk and tasks. Start at [`Host`], which bundles them
//! all, so that a simulation can replace them with a single value. The crate also has small utilities such as
//! [`SingleFlight`], [`TtlCache`] and [`Throttle`].

mod backoff;
mod blocking;
mod bucket;
mod clock;
mod concat;
mod disk;
mod durable;
mod entropy;
mod host;
pub mod panics;
mod published;
mod rotating_log;
pub mod signals;
mod single_flight;
mod stream;
#[cfg(any(test, feature = "test-support"))]
mod task_gate;
mod tasks;
mod throttle;
mod timetable;
mod trail;
mod ttl_cache;
mod workers;

pub use backoff::Backoff;
pub use blocking::Blocking;
#[cfg(any(test, feature = "test-support"))]
pub use bucket::MemoryBucket;
pub use bucket::{Bucket, BucketError, ListedObject, ObjectContent, OpenBucket};
pub use clock::Clock;
pub use concat::concat_bytes;
pub use disk::{Disk, DiskUsage, File, RealDisk, Stat};
#[cfg(any(test, feature = "test-support"))]
pub use disk::{Fault, MemoryDisk};
pub use durable::{read_file, write_file, write_private_file};
pub use entropy::Entropy;
pub use host::Host;
pub use published::{Published, Publisher};
pub use rotating_log::{LogFile, RotatingLog, RotatingLogSnapshot, RotationLimits};
pub use single_flight::{Flight, Lead, SingleFlight};
pub use stream::{BoxFuture, ByteStream, StreamError};
#[cfg(any(test, feature = "test-support"))]
pub use task_gate::TaskGate;
pub use tasks::{Drain, TASKS_DEADLINE, Tasks};
pub use throttle::Throttle;
pub use timetable::{JobStatus, Period, Periodic, Timetable};
pub use trail::Trail;
pub use ttl_cache::TtlCache;
pub use workers::Workers;
