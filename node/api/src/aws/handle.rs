use std::future::Future;

use flotilla_admin::Admin;
use flotilla_aws::{ErrorCode, Operation, validate::InvalidParameter};
use flotilla_oci::Name;
use flotilla_registry::{
    access::{Action, Resource},
    policy::Tags,
};
use flotilla_service::{Permit, ServiceError, Services};

use super::AwsError;
use crate::{Door, http::Arrival};

/// Of the operations without a limit of their own the largest carries a template with both of its policies.
pub(super) const BODY_LIMIT_BYTES: usize = 1 << 20;

/// How this server does an operation of the contract. Its row has checked the input and asked for the permission before
/// `handle` runs.
pub(super) trait Handle: Operation {
    const ACTION: Action;
    const OPEN_TO: OpenTo = OpenTo::Permitted;
    const BODY_LIMIT_BYTES: usize = BODY_LIMIT_BYTES;

    /// What the action is done to.
    ///
    /// # Errors
    /// Only for an input that breaks a constraint.
    fn resource(input: &Self::Input) -> Result<Resource, InvalidParameter>;

    /// Resource tags that the call brings: policies may ask for them.
    fn tags(_: &Self::Input) -> Tags {
        Tags::new()
    }

    fn handle(call: Call<'_>, input: Self::Input) -> impl Future<Output = Result<Self::Output, Failure>> + Send;
}

/// Who may call an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OpenTo {
    Permitted,
    /// Whoever signs: it needs no permission, or asks for it itself.
    Signers,
    /// Also who signs nothing, and proves himself otherwise.
    Anybody,
}

/// One permitted call.
#[derive(Clone, Copy)]
pub(super) struct Call<'a> {
    pub(super) door: &'a Door,
    pub(super) arrival: &'a Arrival,
    pub(super) permit: Permit<'a>,
}

/// Why a call failed; its row turns it into a code.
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
        &self.door.services
    }

    pub(super) fn admin(&self) -> &'a Admin {
        &self.door.admin
    }

    /// The region of the caller's signature: a label in replies (`requirements.md` A).
    pub(super) fn region(&self) -> String {
        let region = self.permit.caller().region.clone().filter(|region| !region.is_empty());
        region.unwrap_or_else(|| self.admin().cluster.home_region())
    }

    /// The registry that the call is for, which is ours or none.
    ///
    /// # Errors
    /// For another one: nothing of it is told.
    pub(super) fn registry(&self, asked: Option<&str>) -> Result<String, Failure> {
        let account = self.door.account_id();
        match asked {
            Some(other) if other != account => {
                Err(InvalidParameter::new("registryId", format!("no registry with id '{other}' is served here")).into())
            }
            _ => Ok(account),
        }
    }

    /// The registry and the repository that a call is about.
    ///
    /// # Errors
    /// As [`Call::registry_of`] and [`repository`].
    pub(super) fn target(&self, asked: Option<&str>, repository_name: &str) -> Result<(String, Name), Failure> {
        Ok((self.registry_of(asked, repository_name)?, repository("repositoryName", repository_name)?))
    }

    /// As [`Call::registry`], for a call about one repository, which another registry does not have.
    ///
    /// # Errors
    /// `RepositoryNotFoundException`.
    pub(super) fn registry_of(&self, asked: Option<&str>, repository: &str) -> Result<String, Failure> {
        let account = self.door.account_id();
        match asked {
            Some(other) if other != account => Err(AwsError::new(
                ErrorCode::REPOSITORY_NOT_FOUND,
                format!("The repository with name '{repository}' does not exist in the registry with id '{other}'"),
            )
            .into()),
            _ => Ok(account),
        }
    }
}

/// Operations whose code is a function, and which are done to the whole registry or to the repository that their input
/// names. Each needs the permission of its own name.
macro_rules! calls {
    ($service:literal registry { $($whole:ident: $of_whole:path,)* } repository { $($one:ident: $of_one:path,)* }) => {
        $(impl $crate::aws::Handle for $whole {
            const ACTION: flotilla_registry::access::Action =
                flotilla_registry::access::Action(concat!($service, ":", stringify!($whole)));

            fn resource(_: &Self::Input) -> Result<flotilla_registry::access::Resource, flotilla_aws::validate::InvalidParameter> {
                Ok(flotilla_registry::access::Resource::Registry)
            }

            async fn handle(call: Call<'_>, input: Self::Input) -> Result<Self::Output, Failure> {
                $of_whole(call, input).await
            }
        })*
        $(impl $crate::aws::Handle for $one {
            const ACTION: flotilla_registry::access::Action =
                flotilla_registry::access::Action(concat!($service, ":", stringify!($one)));

            fn resource(input: &Self::Input) -> Result<flotilla_registry::access::Resource, flotilla_aws::validate::InvalidParameter> {
                $crate::aws::repository_resource(&input.repository_name)
            }

            async fn handle(call: Call<'_>, input: Self::Input) -> Result<Self::Output, Failure> {
                $of_one(call, input).await
            }
        })*
    };
}
pub(super) use calls;

/// # Errors
/// For a name that breaks the grammar.
pub(super) fn repository(member: &'static str, name: &str) -> Result<Name, InvalidParameter> {
    name.parse().map_err(|_| InvalidParameter::new(member, "is not a repository name"))
}

/// # Errors
/// As [`repository`].
pub(super) fn repository_resource(name: &str) -> Result<Resource, InvalidParameter> {
    repository("repositoryName", name).map(Resource::Repository)
}
