//! Checks of the repository itself: the dependency layers, and that the docs match the code.

pub(crate) mod citations;
pub(crate) mod docs;
pub(crate) mod layers;
