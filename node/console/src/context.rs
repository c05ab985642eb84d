//! Everything that a page needs to answer one request.

use flotilla_aws::{ErrorCode, Operation, json};

use crate::{ApiError, Backend, Call, PageRequest, Scope, form::Admission, url::Parameters};

pub(crate) struct Context<'a> {
    pub(crate) backend: &'a dyn Backend,
    pub(crate) request: &'a PageRequest,
    /// The path below `/console`, without a trailing slash.
    pub(crate) path: &'a str,
    pub(crate) query: Parameters,
    /// The submitted form, once its origin and CSRF token have been checked.
    pub(crate) submission: Option<Parameters>,
    pub(crate) admission: Admission,
    pub(crate) csrf_token: String,
    /// Whether another site sent the browser here.
    pub(crate) is_cross_origin: bool,
}

impl Call {
    pub(crate) fn new<O: Operation>(input: &O::Input) -> Self {
        Self { service: O::SERVICE, operation: O::NAME, input: json::encode(input), region: None }
    }
}

impl Context<'_> {
    pub(crate) async fn call<O: Operation>(&self, input: &O::Input) -> Result<O::Output, ApiError> {
        let output = self.backend.call(&Call::new::<O>(input)).await?;
        json::decode(&output).map_err(|error| ApiError::new(ErrorCode::SERVER, error.to_string()))
    }

    pub(crate) fn allows<O: Operation>(&self, scope: Scope<'_>) -> bool {
        self.backend.allows(O::SERVICE, O::NAME, scope)
    }

    /// Calls an operation for an optional part of a page. Returns `None` if the user lacks the permission.
    pub(crate) async fn call_if_allowed<O: Operation>(
        &self,
        scope: Scope<'_>,
        input: &O::Input,
    ) -> Result<Option<O::Output>, ApiError> {
        if self.allows::<O>(scope) { self.call::<O>(input).await.map(Some) } else { Ok(None) }
    }

    /// Reads something that may not exist, such as a policy. Before the API reports something as missing, it asks the
    /// leader. Without a majority that fails, and this node's own state is the best answer.
    pub(crate) async fn find<O: Operation>(&self, input: &O::Input) -> Result<Option<O::Output>, ApiError> {
        match self.call::<O>(input).await {
            Err(error) if error.code == ErrorCode::REPOSITORY_NOT_FOUND => Err(error),
            Err(error) if error.is_not_found() || (error.is_temporary && self.request.is_isolated) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Returns the URL at which clients reach this node.
    pub(crate) fn endpoint(&self) -> String {
        format!("{}://{}", self.request.scheme, self.request.host)
    }

    /// Returns the URL of this view, with other values for some parameters. An empty value removes a parameter.
    pub(crate) fn url_with(&self, changes: &[(&str, &str)]) -> String {
        let is_kept = |name: &str| name != "done" && changes.iter().all(|(changed, _)| *changed != name);
        let kept = self.query.pairs().filter(|(name, _)| is_kept(name));
        crate::url::url(self.path, &kept.chain(changes.iter().copied()).collect::<Vec<_>>())
    }
}
