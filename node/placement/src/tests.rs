//! Tests of the cluster map, the ring and the choice of voters.

mod map;
mod ring;
mod voters;
