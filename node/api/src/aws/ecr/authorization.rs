use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_aws::ecr::{
    AuthorizationData, GetAuthorizationToken, GetAuthorizationTokenInput, GetAuthorizationTokenOutput,
};

use crate::aws::{Call, Failure, calls};

calls! {
    "ecr" registry {
        GetAuthorizationToken: get_authorization_token,
    } repository {}
}

async fn get_authorization_token(
    call: Call<'_>,
    input: GetAuthorizationTokenInput,
) -> Result<GetAuthorizationTokenOutput, Failure> {
    let ids = input.registry_ids.unwrap_or_default();
    for id in &ids {
        call.registry(Some(id))?;
    }
    let issued = call.services().access.login_token(call.permit).await?;
    let data = AuthorizationData {
        authorization_token: BASE64_STANDARD.encode(format!("AWS:{}", issued.token)),
        expires_at: issued.expires_at.seconds(),
        proxy_endpoint: call.registry_url().to_string(),
    };
    Ok(GetAuthorizationTokenOutput { authorization_data: vec![data; ids.len().max(1)] })
}
