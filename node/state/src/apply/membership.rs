//! Operations on the cluster's membership: founding, joining, node states, rings and promotion.

pub(super) mod cluster;
pub(super) mod joining;
pub(super) mod nodes;
pub(super) mod promotion;
pub(super) mod ring;
