//! Joins the running fill of a blob, or starts a new one.

use std::sync::Arc;

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::Flight;
use flotilla_upstream::{Class, Turn};
use tokio::sync::watch;

use crate::{
    Transfer, TransferError, Wanted,
    drive::{self, Role},
    fill::{Fill, Follow},
};

/// Maximum number of concurrent fills. Each holds a few buffers and an open file. Further requests are told to retry.
const FILLS_MOST: usize = 256;

/// An anonymous caller cannot start a fill while this many are running. The remaining slots are for authenticated
/// callers.
pub(crate) const FILLS_ANONYMOUS: usize = FILLS_MOST / 4 * 3;
/// Maximum number of concurrent fills per upstream, so that a stalled upstream does not block the others. A quarter of
/// these slots is also reserved for authenticated callers.
pub(crate) const FILLS_PER_UPSTREAM: usize = FILLS_MOST / 2;

/// A request for a blob, from a local client or from another node.
pub(crate) struct Ask<'a> {
    pub digest: Digest,
    pub len: Option<ByteLen>,
    pub origins: &'a [Origin],
    pub class: Class,
    /// The untrusted origin that the bytes must come from, if any.
    pub only: Option<&'a Origin>,
    /// This node's role in the fill, if this request starts it.
    pub role: Role,
    /// A rate limit in bytes per second, for a copy that no client is waiting for.
    pub slowly: Option<ByteLen>,
}

/// The result of joining a fill. The fill may not have reached any source yet.
pub(crate) struct Joined {
    pub follow: Follow,
    /// Whether this request started the fill.
    pub led: bool,
    /// A channel that closes when the fill's task ends, for whatever reason.
    pub flight: watch::Receiver<Option<Arc<Fill>>>,
}

impl Transfer {
    /// Joins or starts a fill for a client of this node.
    pub(crate) async fn join(
        &self,
        wanted: &Wanted,
        only: Option<&Origin>,
        turn: Option<&Turn>,
    ) -> Result<Option<Joined>, TransferError> {
        let ask = Ask {
            digest: wanted.digest,
            len: wanted.len,
            origins: wanted.origin.as_slice(),
            class: wanted.class,
            only,
            role: Role::Asker,
            slowly: None,
        };
        self.join_as(&ask, turn).await
    }

    /// Joins the blob's fill, or starts one. Returns `None` if the existing fill was just ending, in which case the
    /// caller should retry.
    pub(crate) async fn join_as(&self, ask: &Ask<'_>, turn: Option<&Turn>) -> Result<Option<Joined>, TransferError> {
        let core = &self.core;
        let class = turn.map_or(ask.class, Turn::class);
        match core.fills.claim(ask.digest) {
            Flight::Lead(lead) => {
                if ask.origins.is_empty() && core.cluster.is_alone() {
                    return Err(TransferError::Nowhere(ask.digest));
                }
                if core.host.tasks.drain().is_begun() {
                    return Err(TransferError::Stopping);
                }
                let most = if class <= Class::Anonymous { FILLS_ANONYMOUS } else { FILLS_MOST };
                if core.fills.len() > most {
                    return Err(TransferError::Busy);
                }
                let share = match ask.origins.first().and_then(|origin| core.fetch.site(origin)) {
                    Some(site) => Some(core.shares.take(site.host, class).ok_or(TransferError::Busy)?),
                    None => None,
                };
                let fill = Arc::new(Fill::new(ask.digest, ask.len, ask.only.cloned()).slowly(ask.slowly));
                lead.publish(fill.clone());
                let flight = lead.follow();
                let Some(follow) = Follow::attach(fill.clone(), ask.origins, class, core.orphans.clone()) else {
                    return Ok(None);
                };
                // Read the priority again now that the fill is published. Any later increase reaches the fill through
                // `raise_priority`.
                fill.raise(turn.map_or(ask.class, Turn::class));
                core.host.tasks.spawn("fill", drive::run(core.clone(), fill, lead, ask.role, share));
                Ok(Some(Joined { follow, led: true, flight }))
            }
            Flight::Follow(mut flight) => {
                let fill = match flight.wait_for(Option::is_some).await {
                    Ok(fill) => fill.clone(),
                    Err(_) => return Ok(None),
                };
                if ask.only.is_none()
                    && let Some(fill) = &fill
                    && fill.only.as_ref().is_some_and(|only| !core.are_on_host_of(ask.origins, only))
                {
                    // An untrusted host's bytes serve only that host's repositories until they have matched the digest.
                    if ask.origins.is_empty() && core.cluster.is_alone() {
                        return Err(TransferError::Busy);
                    }
                    if core.host.tasks.drain().is_begun() {
                        return Err(TransferError::Stopping);
                    }
                    fill.give_way();
                    while flight.changed().await.is_ok() {}
                    return Ok(None);
                }
                let attach = |fill| Follow::attach(fill, ask.origins, class, core.orphans.clone());
                if let Some(follow) = fill.and_then(attach) {
                    // If the fill is rate-limited and this request is not, restart the download at full speed.
                    let is_held_up = ask.slowly.is_none() && follow.fill().rate().is_some();
                    if ask.role == Role::Owner || is_held_up {
                        follow.fill().lead();
                    }
                    return Ok(Some(Joined { follow, led: false, flight }));
                }
                while flight.changed().await.is_ok() {}
                Ok(None)
            }
        }
    }
}
