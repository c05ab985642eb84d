//! The requests between nodes that concern agents. A node that gets no answer does the work itself.
//!
//! Release 0.3.0 uses the kinds 0x0501, 0x0503 and 0x0504 for other forms of them.

use std::{net::IpAddr, sync::Arc, time::Duration};

use flotilla_oci::{Digest, Name};
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Router, Serve};
use flotilla_runtime::ByteStream;

use super::Fleet;
use crate::{
    FleetOverview, Place,
    census::Report,
    tracker::{Machine, PlaceRequest},
};

/// Declares a protocol that a node answers from memory, with its deadline in seconds and the function that answers it.
macro_rules! protocol {
    ($(#[$doc:meta])* $name:ident = $kind:literal, $seconds:literal, $request:ty => $response:ty, $answer:expr) => {
        $(#[$doc])*
        pub(super) struct $name;

        impl Protocol for $name {
            const KIND: Kind = Kind($kind);
            const CLASS: Class = Class::Control;
            const DEADLINE: Duration = Duration::from_secs($seconds);
            const AFTER_SEEN: bool = false;
            type Request = $request;
            type Response = $response;
        }

        impl Serve<$name> for Fleet {
            async fn serve(
                self: Arc<Self>,
                _: Peer,
                request: $request,
                _: ByteStream,
            ) -> Result<Answer<$response>, Fault> {
                let answer: fn(&Fleet, $request) -> $response = $answer;
                Ok(Answer::head(answer(&self, request)))
            }
        }
    };
}

protocol!(
    /// Asks a blob's tracker to place an agent.
    PlaceAgent = 0x0505, 3, PlaceRequest => Place, |fleet, request| fleet.place_here(&request)
);
protocol!(
    /// Tells the trackers of other blobs about a reported machine, and the address that reported it.
    AvoidMachine = 0x0502, 3, (Machine, IpAddr) => bool,
    |fleet, (machine, by)| fleet.tracker.lock().avoided.add(machine, by)
);
protocol!(
    /// Passes an agent's report to the node that counts its machine.
    CountAgent = 0x0506, 3, Report => (), |fleet, report| fleet.record(report)
);
protocol!(
    /// Tells the node that counts a machine, with its zone, that its request for a blob has failed.
    CountRefusal = 0x051A, 1, (Machine, String, Name, Digest) => (), |fleet, refusal| fleet.record_refusal(refusal)
);
protocol!(
    /// Asks for a node's part of the overview.
    TakeCensus = 0x0507, 1, () => FleetOverview, |fleet, ()| fleet.count_here()
);

impl Fleet {
    /// Registers the handlers for other nodes' requests.
    #[must_use]
    pub fn mount(self: &Arc<Self>, router: Router) -> Router {
        let router = router.mount::<CountRefusal>(self);
        router.mount::<PlaceAgent>(self).mount::<AvoidMachine>(self).mount::<CountAgent>(self).mount::<TakeCensus>(self)
    }
}
