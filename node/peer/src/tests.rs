mod fixtures;

mod admission;
mod bench;
mod bodies;
mod by_key;
mod enrolment;
mod exchanges;
mod failure_detection;
mod hostile;
mod identity;
mod large_cluster;
mod pauses;
mod unused_connections;
