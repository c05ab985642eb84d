//! Lets a Deny on a repository protect the gates and blocks that cover it.

use flotilla_aws::flotilla::ScanGate;
use flotilla_registry::access::{Action, Resource};
use flotilla_service::{Demand, Need};

use crate::aws::{Call, Failure, repository};

/// Refuses `action` if it is denied on any repository that `scope` covers. That is a prefix or a name, here or upstream.
pub(super) fn require_covered(call: Call<'_>, action: Action, scope: &str) -> Result<(), Failure> {
    let mut demand = Demand::new(action, call.permit.resource().cloned().unwrap_or(Resource::Registry));
    let gates = &call.services().gates;
    let covered = match ScanGate::is_prefix(scope) {
        true => Vec::from_iter(gates.beginnings_of(call.permit, scope).into_iter().map(Resource::Repositories)),
        false => {
            let names = gates.repositories_of(call.permit, &repository("repositoryName", scope)?);
            Vec::from_iter(names.into_iter().map(Resource::Repository))
        }
    };
    for resource in covered {
        demand.also_on(Need::NotDenied, action.0, resource);
    }
    call.require(&demand)
}
