use std::fmt;

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked},
};

operation!(Ecr::GetAuthorizationToken(GetAuthorizationTokenInput) -> GetAuthorizationTokenOutput, check = check);

shapes! {
    GetAuthorizationTokenInput {
        + /// Deprecated by AWS but still supported. The response has one token per registry id.
        registry_ids: Vec<String>,
    }

    GetAuthorizationTokenOutput {
        authorization_data: Vec<AuthorizationData>,
    }
}

#[derive(Clone, Default, PartialEq)]
pub struct AuthorizationData {
    /// The standard base64 encoding of `AWS:<password>`. The password contains no colon.
    pub authorization_token: String,
    pub expires_at: f64,
    /// The registry's URL, with scheme and host but no path.
    pub proxy_endpoint: String,
}

crate::shape::members!(AuthorizationData, "camelCase": authorization_token, expires_at, proxy_endpoint);

// `Debug` omits the token, which is a credential and must not reach a log.
impl fmt::Debug for AuthorizationData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthorizationData")
            .field("expires_at", &self.expires_at)
            .field("proxy_endpoint", &self.proxy_endpoint)
            .finish_non_exhaustive()
    }
}

fn check(input: &GetAuthorizationTokenInput) -> Checked {
    let Some(ids) = &input.registry_ids else { return Ok(()) };
    validate::count("registryIds", ids, 1, 10)?;
    ids.iter().try_for_each(|id| validate::registry_id("registryIds", Some(id)))
}
