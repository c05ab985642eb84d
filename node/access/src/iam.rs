//! Identity management: users, roles, robots (pull-only machine accounts), access keys, temporary sessions, stored
//! policies and the token format. Authorization decisions are made in `access`.

pub(crate) mod policies;
pub(crate) mod principals;
pub(crate) mod sessions;
pub(crate) mod token;
