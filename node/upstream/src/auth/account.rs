use flotilla_aws::sigv4::Credentials;
use flotilla_base::Secret;

use crate::{AwsRole, upstreams::AccountKey};

/// An upstream host together with the credential used there. Each account has its own client and tokens.
#[derive(Clone, Debug)]
pub struct Account {
    /// The upstream's canonical host, with a port unless it is the scheme's default: `registry-1.docker.io`,
    /// `registry.example:5000`.
    pub host: String,
    /// `None` pulls anonymously.
    pub credential: Option<Credential>,
}

impl Account {
    /// Returns whether both accounts have the same host and credential, and so share one client.
    pub fn is_same_as(&self, other: &Self) -> bool {
        AccountKey::of(self) == AccountKey::of(other)
    }
}

/// A credential for an upstream.
#[derive(Clone, Debug)]
pub enum Credential {
    /// A user and a password, or a user and an access token.
    Password { username: String, secret: Secret },
    /// AWS keys for an Amazon ECR upstream. They are used to sign the request that obtains the registry password. The
    /// secret key itself is never sent.
    Aws(Credentials),
    /// A role for an Amazon ECR upstream. The node assumes it, and uses its keys like those of `Aws`.
    Role(AwsRole),
}

impl Credential {
    /// Returns the user name, access key id or role, and the secrets that go with it.
    pub(crate) fn parts(&self) -> (&str, Vec<&Secret>) {
        match self {
            Self::Password { username, secret } => (username, vec![secret]),
            Self::Role(role) => (&role.arn, Vec::new()),
            Self::Aws(keys) => {
                let secrets = [Some(&keys.secret_access_key), keys.session_token.as_ref()];
                (&keys.access_key_id, secrets.into_iter().flatten().collect())
            }
        }
    }
}
