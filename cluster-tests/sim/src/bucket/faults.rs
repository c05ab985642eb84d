//! The faults of the bucket, and damage to the objects and the disk copies of pushed blobs.

use super::server::Weather;
use crate::World;

impl World {
    pub(super) fn inject_bucket_fault(&self) {
        let mut state = self.setup().server.state();
        let weather = &mut state.weather;
        match self.rng.below(9) {
            0..=2 => *weather = Weather::default(),
            3 => weather.cut_off = self.nodes.keys().copied().collect(),
            4 => drop(weather.cut_off.insert(self.any_node())),
            5 => weather.delay_ms = *self.rng.pick(&[300, 3_000, 15_000]),
            6 => weather.error_rate = *self.rng.pick(&[0.1, 0.3, 0.7]),
            7 => weather.cut_rate = 0.2,
            _ => weather.garble_rate = 0.3,
        }
        self.trace.note(format_args!("the bucket has {weather:?}"));
    }

    /// Damages the object of a random blob. If the disks have evicted the blob, it is lost until it is pushed again.
    pub(super) fn damage_an_object(&self) {
        if let Some(name) = self.object_name(&self.rng.pick(&self.pushes).digest) {
            self.setup().server.damage(&name);
        }
    }

    /// Damages all disk copies of a random blob, if the bucket has it and every node still asks for the bucket.
    pub(super) fn damage_all_copies(&mut self) {
        let blob = self.rng.pick(&self.pushes).clone();
        if self.is_configuration_in_force() && self.has_intact_object(&blob) {
            self.damage_copies(blob.digest, blob.bytes.len(), self.intact_copies(&blob.digest, &blob.bytes));
        }
    }
}
