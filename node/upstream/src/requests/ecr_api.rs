//! Calls ECR's API with the account's AWS keys or role.

use bytes::Bytes;
use flotilla_aws::{Operation, json};
use flotilla_base::ByteLen;
use flotilla_registry::upstream::EcrHost;
use flotilla_runtime::BoxFuture;
use http::StatusCode;
use serde_json::{Map, Value};
use tokio::time::sleep;

use crate::{
    AwsIdentity, Upstream, UpstreamError,
    auth::ecr::{error_body, is_throttling},
    aws::{quote, rejects_keys},
};

/// Maximum size of a reply. A page of 1,000 images with their tags is far smaller.
const REPLY_LIMIT: ByteLen = ByteLen::mib(32);
/// Maximum attempts of a call that ECR throttles. The waits between them add up to about 20 s.
const MAX_THROTTLED_ATTEMPTS: u32 = 10;

/// The reason why a call of ECR's API failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum EcrCallError {
    /// ECR answered with an error such as `AccessDeniedException`. Both texts are short, and have no control
    /// characters.
    #[error("{code}: {message}")]
    Refused { code: String, message: String },
    #[error(transparent)]
    Upstream(#[from] UpstreamError),
}

impl Upstream {
    /// Returns whether the credential is AWS keys or a role, which [`Upstream::ecr`] needs.
    pub fn has_ecr_api(&self) -> bool {
        self.session().aws_identity().is_some()
    }

    /// Calls an operation of ECR's API. The call is repeated while ECR throttles it and after a brief fault, so it may
    /// take effect twice.
    ///
    /// # Errors
    /// [`EcrCallError`].
    pub async fn ecr<O: Operation>(&self, input: &O::Input) -> Result<O::Output, EcrCallError> {
        let reply = self.call_ecr(O::target(), self.addressed(json::encode(input))).await?;
        // The decoder takes an empty reply for an empty list, and other servers answer any POST with one.
        let output = json::decode(&reply).ok().filter(|_| !reply.trim_ascii().is_empty());
        let host = self.session().site.name.clone();
        Ok(output.ok_or(UpstreamError::Malformed { host, reason: "it does not answer like ECR's API" })?)
    }

    /// Adds the account in an ECR host's name to `input`. Without it, a call acts on the account of the credential.
    fn addressed(&self, input: Vec<u8>) -> Bytes {
        let host = &self.session().site.name;
        let account = host.split('.').next().filter(|_| EcrHost::parse(host).is_some());
        let (Some(account), Ok(mut members)) = (account, serde_json::from_slice::<Map<String, Value>>(&input)) else {
            return input.into();
        };
        members.entry("registryId").or_insert(account.into());
        Value::Object(members).to_string().into()
    }

    fn call_ecr(&self, target: String, input: Bytes) -> BoxFuture<'_, Result<Bytes, EcrCallError>> {
        Box::pin(async move {
            let session = self.session();
            let (host, reason) = (session.site.name.clone(), "its API needs AWS keys or a role");
            let identity = session.aws_identity().ok_or(UpstreamError::Malformed { host, reason })?;
            let mut attempt = 1;
            loop {
                let permit = self.acquire_slot().await?;
                match session.with_retries(|| self.attempt_ecr(&identity, &target, &input)).await? {
                    Ok(reply) => return Ok(reply),
                    Err(EcrCallError::Upstream(UpstreamError::Throttled { .. }))
                        if attempt < MAX_THROTTLED_ATTEMPTS => {}
                    Err(error) => return Err(error),
                }
                drop(permit);
                sleep(session.backoff(attempt)).await;
                attempt += 1;
            }
        })
    }

    /// Sends a call once. The outer error means that ECR gave no answer.
    async fn attempt_ecr(
        &self,
        identity: &AwsIdentity,
        target: &str,
        input: &Bytes,
    ) -> Result<Result<Bytes, EcrCallError>, UpstreamError> {
        let session = self.session();
        let (status, headers, reply) = session.send_to_ecr(identity, target, input.clone(), REPLY_LIMIT).await?;
        if status == StatusCode::OK {
            return Ok(Ok(reply));
        }
        let (host, error) = (session.site.name.clone(), error_body(&reply));
        Ok(Err(match error.bare_code() {
            code if is_throttling(code) || status == StatusCode::TOO_MANY_REQUESTS => {
                UpstreamError::Throttled { host, retry_after: None }.into()
            }
            code if rejects_keys(code) => {
                identity.renew_soon();
                session.ecr_error(&reply, &headers).into()
            }
            "" => UpstreamError::Malformed { host, reason: "it does not answer like ECR's API" }.into(),
            code => EcrCallError::Refused { code: quote(code, "", None), message: quote("", &error.message, None) },
        }))
    }
}
