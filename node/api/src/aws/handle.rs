use std::future::Future;

use flotilla_admin::Admin;
use flotilla_aws::{ErrorCode, Operation, validate::InvalidParameter};
use flotilla_oci::Name;
use flotilla_registry::{
    access::{Action, Resource},
    policy::Tags,
};
use flotilla_service::{Permit, ServiceError, Services};
use parking_lot::Mutex;

use super::AwsError;
use crate::{
    AppState,
    http::{Body, RequestContext},
};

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

    /// Returns the resource tags sent with the call, which policy conditions can refer to.
    fn tags(_: &Self::Input) -> Tags {
        Tags::new()
    }

    fn handle(call: Call<'_>, input: Self::Input) -> impl Future<Output = Result<Self::Output, Failure>> + Send;
}

/// The check that a caller must pass before the operation's handler runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OpenTo {
    Permitted,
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
    /// The request's tags, as policy conditions see them.
    pub(super) tags: &'a Tags,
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

    /// Checks another permission than the operation's own, and returns the call with the permit for it.
    ///
    /// # Errors
    /// Fails if the caller lacks that permission.
    pub(super) async fn requiring(&'a self, action: Action, on: &Resource) -> Result<Self, Failure> {
        Ok(Self { permit: self.services().access.allow(self.permit.caller(), action, on).await?, ..*self })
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
        $(impl $crate::aws::Handle for $on_registry {
            const ACTION: flotilla_registry::access::Action =
                flotilla_registry::access::Action(concat!($service, ":", stringify!($on_registry)));

            fn resource(_: &Self::Input) -> Result<flotilla_registry::access::Resource, flotilla_aws::validate::InvalidParameter> {
                Ok(flotilla_registry::access::Resource::Registry)
            }

            async fn handle(call: Call<'_>, input: Self::Input) -> Result<Self::Output, Failure> {
                $registry_handler(call, input).await
            }
        })*
        $(impl $crate::aws::Handle for $on_repository {
            const ACTION: flotilla_registry::access::Action =
                flotilla_registry::access::Action(concat!($service, ":", stringify!($on_repository)));

            fn resource(input: &Self::Input) -> Result<flotilla_registry::access::Resource, flotilla_aws::validate::InvalidParameter> {
                $crate::aws::repository_resource(&input.repository_name)
            }

            async fn handle(call: Call<'_>, input: Self::Input) -> Result<Self::Output, Failure> {
                $repository_handler(call, input).await
            }
        })*
    };
}
pub(super) use calls;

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
