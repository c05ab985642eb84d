use std::future::Future;

use flotilla_admin::Admin;
use flotilla_aws::{ErrorCode, Operation, validate::InvalidParameter};
use flotilla_oci::Name;
use flotilla_registry::access::{Action, Resource};
use flotilla_server::{AppState, Body, ListenerKind, RequestContext};
use flotilla_service::{Demand, Permit, ServiceError, Services};
use parking_lot::Mutex;

use super::AwsError;

/// Maximum size of a request body, unless the operation sets its own limit. The largest request that must fit is a
/// repository creation template with both a repository policy and a lifecycle policy.
pub(super) const BODY_LIMIT_BYTES: usize = 1 << 20;

/// The server's implementation of one AWS operation. `dispatch::run` validates the input and checks the permission
/// before it calls `handle`.
pub(super) trait Handle: Operation {
    const ACTION: Action;
    const OPEN_TO: OpenTo = OpenTo::Permitted;
    const BODY_LIMIT_BYTES: usize = BODY_LIMIT_BYTES;

    /// Returns the resource on which the permission is checked.
    ///
    /// # Errors
    /// Fails only if the input violates a constraint.
    fn resource(input: &Self::Input) -> Result<Resource, InvalidParameter>;

    /// Adds the input's condition keys, and the further actions that the call amounts to.
    fn demand(_: &Self::Input, _: &mut Demand) {}

    fn handle(call: Call<'_>, input: Self::Input) -> impl Future<Output = Result<Self::Output, Failure>> + Send;
}

/// The check that a caller must pass before the operation's handler runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OpenTo {
    Permitted,
    /// The callers who are allowed this other action. The operation has no permission of its own.
    HoldersOf(Action),
    /// Any caller with a valid signature. The operation needs no permission, or its handler checks one itself.
    Signers,
    /// Any caller, even without a signature. The handler authenticates the caller in another way.
    Unsigned,
}

/// The context of one authorized call, passed to its handler.
#[derive(Clone, Copy)]
pub(super) struct Call<'a> {
    pub(super) app: &'a AppState,
    pub(super) context: &'a RequestContext,
    pub(super) permit: Permit<'a>,
    /// A handler may put a blob here, which is then sent in place of its output.
    pub(super) stream: &'a Mutex<Option<StreamedBlob>>,
}

pub(super) struct StreamedBlob {
    pub(super) body: Body,
    /// The number of bytes that `body` will return.
    pub(super) len: u64,
}

/// The result of a successful call.
pub(super) struct Reply {
    /// The encoded output.
    pub(super) output: Vec<u8>,
    pub(super) stream: Option<StreamedBlob>,
}

/// A handler's error. `dispatch::run` converts it into an AWS error response.
pub(super) enum Failure {
    Service(ServiceError),
    Aws(AwsError),
}

impl Failure {
    /// Refuses a change whose `expectedVersion` is outdated.
    pub(super) fn outdated(noun: &str) -> Self {
        let why = format!("The {noun} has changed since it was read, so nothing was stored. Try again.");
        AwsError::new(ErrorCode::OUTDATED_VERSION, why).into()
    }
}

impl From<ServiceError> for Failure {
    fn from(error: ServiceError) -> Self {
        Self::Service(error)
    }
}

impl From<AwsError> for Failure {
    fn from(error: AwsError) -> Self {
        Self::Aws(error)
    }
}

impl From<InvalidParameter> for Failure {
    fn from(error: InvalidParameter) -> Self {
        Self::Aws(error.into())
    }
}

impl<'a> Call<'a> {
    pub(super) fn services(&self) -> &'a Services {
        &self.app.services
    }

    pub(super) fn admin(&self) -> &'a Admin {
        &self.app.admin
    }

    /// Checks a demand that the handler has derived from the state.
    ///
    /// # Errors
    /// Fails if the caller lacks a permission.
    pub(super) fn require(&self, demand: &Demand) -> Result<(), Failure> {
        if self.context.listener_kind != ListenerKind::Socket {
            self.services().access.authorize(self.permit.caller(), demand)?;
        }
        Ok(())
    }

    /// Returns the region of the caller's signature, or else the cluster's home region. It is only used as a label in
    /// replies.
    pub(super) fn region(&self) -> String {
        let region = self.permit.caller().region.clone().filter(|region| !region.is_empty());
        region.unwrap_or_else(|| self.admin().account.home_region())
    }

    /// Returns this registry's account id, after checking that `requested` does not name another registry.
    ///
    /// # Errors
    /// Fails with an invalid parameter error if it does.
    pub(super) fn registry(&self, requested: Option<&str>) -> Result<String, Failure> {
        let account = self.app.account_id();
        match requested {
            Some(other) if other != account => {
                Err(InvalidParameter::new("registryId", format!("no registry with id '{other}' is served here")).into())
            }
            _ => Ok(account),
        }
    }

    /// Returns the registry id and the parsed repository name of a call.
    ///
    /// # Errors
    /// Same as [`Call::registry_of`] and [`repository`].
    pub(super) fn target(&self, requested: Option<&str>, repository_name: &str) -> Result<(String, Name), Failure> {
        Ok((self.registry_of(requested, repository_name)?, repository("repositoryName", repository_name)?))
    }

    /// Like [`Call::registry`], for a call about one repository.
    ///
    /// # Errors
    /// Fails with `RepositoryNotFoundException` if `requested` names another registry.
    pub(super) fn registry_of(&self, requested: Option<&str>, repository: &str) -> Result<String, Failure> {
        let account = self.app.account_id();
        match requested {
            Some(other) if other != account => Err(AwsError::new(
                ErrorCode::REPOSITORY_NOT_FOUND,
                format!("The repository with name '{repository}' does not exist in the registry with id '{other}'"),
            )
            .into()),
            _ => Ok(account),
        }
    }
}

/// Implements [`Handle`] for operations whose handler is a plain function.
///
/// Each operation requires the permission of the same name. The block that lists the operation decides where the caller
/// needs that permission:
/// - `registry`: on the whole registry.
/// - `repository`: on the repository named in the input.
macro_rules! calls {
    ($service:literal registry { $($on_registry:ident: $registry_handler:path,)* } repository { $($on_repository:ident: $repository_handler:path,)* }) => {
        $crate::aws::calls_on! { $service |_input, _demand|
            $($on_registry: $registry_handler, flotilla_registry::access::Resource::Registry;)*
            $($on_repository: $repository_handler, $crate::aws::repository_resource(&_input.repository_name)?;)*
        }
    };
}
pub(super) use calls;

/// Like [`calls`], for any resource. Each row gives the handler, the resource, and perhaps the body of
/// [`Handle::demand`].
macro_rules! calls_on {
    ($service:literal |$input:ident, $demand:ident|
     $($operation:ident: $handler:path, $resource:expr $(, $more:expr)?;)*) => { $(
        #[allow(unused_variables, clippy::needless_question_mark, reason = "the rows differ in what they need")]
        impl $crate::aws::Handle for $operation {
            const ACTION: flotilla_registry::access::Action =
                flotilla_registry::access::Action(concat!($service, ":", stringify!($operation)));

            fn resource(
                $input: &Self::Input,
            ) -> Result<flotilla_registry::access::Resource, flotilla_aws::validate::InvalidParameter> {
                Ok($resource)
            }

            $(fn demand($input: &Self::Input, $demand: &mut flotilla_service::Demand) {
                $more;
            })?

            async fn handle(call: Call<'_>, input: Self::Input) -> Result<Self::Output, Failure> {
                $handler(call, input).await
            }
        }
    )* };
}
pub(super) use calls_on;

/// Returns all that the policies must allow for a call.
///
/// # Errors
/// Same as [`Handle::resource`].
pub(super) fn demand_of<O: Handle>(input: &O::Input) -> Result<Demand, InvalidParameter> {
    let action = if let OpenTo::HoldersOf(action) = O::OPEN_TO { action } else { O::ACTION };
    let mut demand = Demand::new(action, O::resource(input)?);
    O::demand(input, &mut demand);
    Ok(demand)
}

/// Parses a repository name.
///
/// # Errors
/// Fails if the name is invalid; the error names the input `member`.
pub(super) fn repository(member: &'static str, name: &str) -> Result<Name, InvalidParameter> {
    name.parse().map_err(|_| InvalidParameter::new(member, "is not a repository name"))
}

/// Parses a repository name into the resource on which permissions are checked.
///
/// # Errors
/// Same as [`repository`].
pub(super) fn repository_resource(name: &str) -> Result<Resource, InvalidParameter> {
    repository("repositoryName", name).map(Resource::Repository)
}
