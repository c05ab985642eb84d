//! Tests of the cluster map, the ring, rollouts and the choice of voters.

mod map;
mod ring;
mod rollout;
mod voters;
