//! Single sign-on. A client calls most of these operations before it has keys, so they need no signature.

use crate::{
    ecr::NoInput, events::NoOutput, operation::operation, secretsmanager::Sensitive, shape::shapes,
    sts::check_identity_token,
};

operation!(
    /// Lists the identity providers at which people can sign in.
    Flotilla::DescribeSignIn(NoInput) -> DescribeSignInOutput
);
operation!(
    /// Lists the roles whose trust policies allow the holder of an identity token.
    Flotilla::ListAssumableRoles(ListAssumableRolesInput) -> ListAssumableRolesOutput,
    check = |input| check_identity_token("webIdentityToken", &input.web_identity_token)
);
operation!(
    /// Sends one step of the device flow to an identity provider, with the client's secret, which only nodes know.
    Flotilla::RelaySignIn(RelaySignInInput) -> RelaySignInOutput
);
operation!(
    /// Ends the role session that signs the call, together with its passwords and console sessions.
    Flotilla::EndSession(NoInput) -> NoOutput
);

shapes! {
    RelaySignInInput {
        /// A provider's issuer, as `DescribeSignIn` lists it.
        issuer: String,
        /// The client id of the same entry.
        client_id: String,
        /// The endpoint's member in the discovery document, such as `token_endpoint`.
        endpoint: String,
        /// The URL-encoded parameters.
        form: Sensitive,
    }

    RelaySignInOutput {
        /// The HTTP status of the provider's response.
        status: u16,
        /// The text of that response.
        body: Sensitive,
    }

    DescribeSignInOutput {
        /// The `[[access.oidc]]` entries of this node that have a client id. An issuer may have several.
        providers: Vec<SignInProvider>,
    }

    SignInProvider {
        /// The provider's OpenID Connect URL.
        issuer: String,
        /// The `Federated` principal that names the issuer in a trust policy.
        provider_arn: String,
        /// The part of a condition key before `:sub`, `:aud` or the colon and a claim's name.
        condition_prefix: String,
        /// The cluster's OAuth client at the provider.
        client_id: String,
        /// Whether the client has a secret. Only nodes know it, so the command line needs [`RelaySignIn`].
        has_secret: bool,
        /// The scopes to ask for, including `openid`.
        scopes: Vec<String>,
        /// The claims that trust policies can test.
        claims: Vec<String>,
    }

    ListAssumableRolesInput {
        /// The provider's identity token, a JWT.
        web_identity_token: Sensitive,
        + /// The provider's access token, with which the node asks for the claims that the token lacks.
        access_token: Sensitive,
    }

    ListAssumableRolesOutput {
        /// A name for `RoleSessionName`. A person's sessions get this name whatever they ask for.
        session_name: String,
        roles: Vec<AssumableRole>,
        /// The token's values of the claims that trust policies can test.
        claims: Vec<IdentityClaim>,
        /// The likely reasons why further roles do not trust the token.
        hints: Vec<String>,
    }

    AssumableRole {
        role_name: String,
        role_arn: String,
        max_session_seconds: u64,
    }

    IdentityClaim {
        name: String,
        values: Vec<String>,
    }
}

/// Separates a person's readable name from their fingerprint in a session's name. No caller can choose such a name.
pub const PERSON_MARK: char = '~';

/// The parts of the ARN of a person's session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PersonArn<'a> {
    pub role: &'a str,
    pub session_name: &'a str,
    /// The readable part of the session's name, usually an email address.
    pub name: &'a str,
}

impl<'a> PersonArn<'a> {
    /// Returns `None` for any other principal.
    pub fn parse(arn: &'a str) -> Option<Self> {
        let (_account, resource) = arn.strip_prefix("arn:aws:sts::")?.split_once(':')?;
        let (role, session_name) = resource.strip_prefix("assumed-role/")?.split_once('/')?;
        Some(Self { role, session_name, name: session_name.split_once(PERSON_MARK)?.0 })
    }
}
