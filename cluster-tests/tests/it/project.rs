//! Checks of the repository itself: the dependency layers, that the docs match the code, and that tests stay on this
//! machine.

pub(crate) mod citations;
pub(crate) mod confinement;
pub(crate) mod docs;
pub(crate) mod layers;
pub(crate) mod manual;
pub(crate) mod reference;
