//! Decides when this node starts an election, and hands leadership over to another node.

pub(crate) mod candidacy;
pub(crate) mod hand_over;
pub(crate) mod last_contact;
