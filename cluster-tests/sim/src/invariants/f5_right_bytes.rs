//! Fill property F5 and invariant 2: a client that receives a complete response receives the right bytes, because the
//! last byte is sent only after verification.

use crate::{client::PullResult, world::World};

pub fn check(world: &World) -> Result<(), String> {
    match world.pulls.iter().find(|pull| pull.end().is_some_and(|(_, end)| end == PullResult::WrongBytes)) {
        Some(pull) => Err(format!("F5: {} delivered wrong bytes as {}", pull.node, pull.digest)),
        None => Ok(()),
    }
}
