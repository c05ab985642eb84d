//! Basic types shared by all other crates: ids, timestamps, sizes and secrets. Also the binary record format
//! ([`codec`]), the reader for text files ([`text`]), and the interface of the ordered key-value store ([`store`]). The
//! crate is pure: it has no clock, no I/O and no tokio.

mod calendar;
mod causes;
pub mod codec;
mod glob;
mod id;
mod pause;
mod plural;
mod secret;
mod shell;
mod size;
pub mod store;
pub mod terminal;
pub mod text;
mod time;

pub use causes::causes;
pub use glob::Glob;
pub use id::{AppliedPosition, BootId, ClusterId, Epoch, LogIndex, NodeId, OpId, RequestId};
pub use pause::UpstreamPause;
pub use plural::{count, count_with};
pub use secret::Secret;
pub use shell::shell_quote;
pub use size::{ByteLen, ByteRange, readable_size};
pub use time::Timestamp;
