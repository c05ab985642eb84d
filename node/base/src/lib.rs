//! What every floor names and none acts on: ids, instants, sizes, secrets, the record codec, the text reader, and
//! the ordered key-value contract. Pure: no clock, no I/O, no tokio.

mod calendar;
mod causes;
pub mod codec;
mod glob;
mod id;
mod pause;
mod secret;
mod size;
pub mod store;
pub mod text;
mod time;

pub use causes::causes;
pub use glob::Glob;
pub use id::{BootId, ClusterId, Epoch, LogIndex, NodeId, OpId, RequestId, Seen};
pub use pause::Pause;
pub use secret::Secret;
pub use size::{ByteLen, ByteRange};
pub use time::Timestamp;
