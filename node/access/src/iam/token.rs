//! The format of all tokens. A token consists of encrypted claims, so nodes need not store it. Any node can decrypt a
//! token that another node issued.
//!
//! Each kind of token is encrypted with its own derived key, so one kind can never be used as another.

use std::{fmt, sync::Arc};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use flotilla_base::{ByteLen, ClusterId, NodeId, Secret, Timestamp, codec};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{Encrypted, access::PrincipalArn};
use flotilla_state::View;
use flotilla_storage::Keyring;
use serde::{Deserialize, Serialize};

use crate::access::Grant;

/// The version of the format of a token's claims. Version 2 added the `body` field.
const FORMAT: u8 = 2;

/// Maximum size of a token's decoded claims. It leaves room for the fixed fields, the maximum number of grants, and a
/// session policy.
const CLAIMS_LIMIT: ByteLen = ByteLen::kib(11);

/// Maximum length of a token's text, which has to fit into the request headers.
const TOKEN_LIMIT_BYTES: usize = 16 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The password for `docker login`. Valid for 12 hours.
    Login,
    /// A token of the OCI Bearer flow. Valid for 10 minutes.
    Bearer,
    /// A pagination token. Valid for 24 hours.
    Page,
    /// The session token that accompanies temporary credentials.
    Session,
    /// An upload id. Valid for 24 hours.
    Upload,
    /// The token in a layer download URL. Valid for 10 minutes.
    Layer,
    /// The token with which an agent finishes the download of one blob. Valid for 12 hours.
    Resume,
    /// The cookie of a console session. Valid for 12 hours.
    Console,
    /// The token in a link that starts a console session. Valid once, for 15 minutes.
    ConsoleLink,
}

impl Purpose {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Login => "token-login",
            Self::Bearer => "token-bearer",
            Self::Page => "token-page",
            Self::Session => "token-session",
            Self::Upload => "token-upload",
            Self::Layer => "token-layer",
            Self::Resume => "token-resume",
            Self::Console => "token-console",
            Self::ConsoleLink => "token-console-link",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    pub cluster: ClusterId,
    pub principal: PrincipalArn,
    /// The access key with which the token was obtained, as its id and generation. `None` for anonymous callers.
    ///
    /// Changing a key's generation revokes all tokens that were obtained with it.
    pub key: Option<(String, u64)>,
    pub issued_at: Timestamp,
    pub expires_at: Timestamp,
    pub body: Body,
}

/// The claims that are specific to one kind of token. Variants may only be appended, because nodes decode tokens issued
/// by other releases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    Login,
    Bearer(Vec<Grant>),
    Page {
        operation: String,
        after: String,
    },
    /// The body of a session token. It holds the temporary access key with which the session signs its requests.
    Keys(SessionKey),
    /// Wraps the body of a token that was issued to a temporary session, and records which session that was.
    OfSession(Box<Session>, Box<Body>),
    /// An upload id. `node` stores the upload's bytes, and `session` identifies the upload on that node.
    Upload {
        node: NodeId,
        session: u128,
        repository: Name,
    },
    Layer {
        repository: Name,
        digest: Digest,
    },
    /// Like [`Body::Upload`], but also has the repository's incarnation number. That number changes if the repository
    /// is deleted and created again, which invalidates the upload.
    BoundUpload {
        node: NodeId,
        session: u128,
        repository: Name,
        incarnation: u64,
    },
    Console(ConsoleClaims),
    /// Like [`Body::OfSession`], for a session that has an id.
    OfSessionWithId(SessionId, Box<Session>, Box<Body>),
    /// Wraps the body of a session that another role session has begun.
    OfChain(FirstSession, Box<Body>),
}

impl Body {
    pub(crate) fn in_session(self, mut session: Session) -> Self {
        match (session.first.take(), session.id) {
            (Some(first), _) => Self::OfChain(first, Box::new(self.in_session(session))),
            (None, Some(id)) => Self::OfSessionWithId(id, Box::new(session), Box::new(self)),
            (None, None) => Self::OfSession(Box::new(session), Box::new(self)),
        }
    }

    /// Returns the session to which the token was issued, and the body inside.
    pub(crate) fn split_session(self) -> (Option<Arc<Session>>, Self) {
        match self {
            Self::OfSession(session, body) => (Some(Arc::new(*session)), *body),
            Self::OfSessionWithId(id, session, body) => (Some(Arc::new(Session { id: Some(id), ..*session })), *body),
            Self::OfChain(first, body) => {
                let (session, body) = body.split_session();
                (session.map(|it| Arc::new(Session { first: Some(first), ..Arc::unwrap_or_clone(it) })), body)
            }
            body => (None, body),
        }
    }
}

/// The body of a console session's token, and of a link to one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsoleClaims {
    /// The random id under which the token is recorded once it is used up.
    pub id: u128,
    /// The key that the audit log names. It is a temporary one if temporary credentials created the link.
    pub access_key: Option<String>,
    /// When the credentials behind the token end. A link's session lasts beyond the link, but not beyond this.
    pub ends_at: Option<Timestamp>,
}

/// The role and the policy of a temporary session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// The name and id of the assumed role, or `None` for a user's own session. The id tells a role apart from a
    /// recreated one with the same name.
    pub role: Option<(String, String)>,
    /// The session policy, which caps the session's permissions.
    pub policy: Option<Arc<str>>,
    /// The [`Body`] stores this and `first`, because earlier releases read the other fields.
    #[serde(skip)]
    pub id: Option<SessionId>,
    #[serde(skip)]
    pub first: Option<FirstSession>,
}

/// The role session with which a chain of role sessions began. The others end with it, and with its role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstSession {
    pub role: (String, String),
    pub id: SessionId,
}

/// Identifies a role session in all tokens that stem from it. Ending the session records this as a used token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionId {
    pub number: u128,
    pub expires_at: Timestamp,
}

impl SessionId {
    pub(crate) fn of(name: &str, expires_at: Timestamp) -> Self {
        let mut number = [0; 16];
        blake3::Hasher::new().update(name.as_bytes()).finalize_xof().fill(&mut number);
        Self { number: u128::from_be_bytes(number), expires_at }
    }
}

/// The temporary key with which a session signs its requests.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionKey {
    pub id: String,
    pub secret: String,
}

impl fmt::Debug for SessionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SessionKey({}, ..)", self.id)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidToken {
    #[error("not a token of this cluster")]
    Foreign,
    #[error("token has expired")]
    Expired,
}

/// Encrypts the claims into a token. The text is URL-safe Base64 without padding, so it needs no quoting. It also
/// contains no colon, which matters because the AWS CLI splits a login token at colons.
pub fn issue(keyring: &Keyring, purpose: Purpose, claims: &Claims) -> Result<String, codec::CodecError> {
    let encrypted = keyring.encrypt(purpose.as_str(), &codec::encode(FORMAT, claims)?);
    Ok(URL_SAFE_NO_PAD.encode([&encrypted.key_id.to_be_bytes()[..], &encrypted.bytes].concat()))
}

/// Returns the id of the oldest key whose tokens count. Each rotation ends with an authority under its new key, whereas
/// the old key stays in the keyring while a node is away. A node that lacks the new key must accept its own tokens.
pub fn oldest_key(view: &View, keyring: &Keyring) -> u32 {
    let rotated = view.cluster.authorities.iter().map(|authority| authority.key.key_id).max();
    rotated.unwrap_or_default().min(keyring.active_key_id())
}

/// Decrypts the text of a token, unless its key is older than `oldest_key`.
pub fn decrypt(keyring: &Keyring, oldest_key: u32, purpose: &str, token: &str) -> Option<Secret> {
    let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
    let (key_id, bytes) = bytes.split_first_chunk::<4>()?;
    let key_id = Some(u32::from_be_bytes(*key_id)).filter(|id| *id >= oldest_key)?;
    keyring.decrypt(purpose, &Encrypted { key_id, bytes: bytes.to_vec() }).ok()
}

/// Decrypts a token, and checks its purpose, cluster and expiry. The caller must still check that the token's access
/// key is valid.
pub fn open(
    keyring: &Keyring,
    oldest_key: u32,
    purpose: Purpose,
    cluster: ClusterId,
    token: &str,
    now: Timestamp,
) -> Result<Claims, InvalidToken> {
    if token.len() > TOKEN_LIMIT_BYTES {
        return Err(InvalidToken::Foreign);
    }
    let plain = decrypt(keyring, oldest_key, purpose.as_str(), token).ok_or(InvalidToken::Foreign)?;
    let claims: Claims =
        codec::decode_version(FORMAT, CLAIMS_LIMIT, plain.expose()).map_err(|_| InvalidToken::Foreign)?;
    if claims.cluster != cluster {
        return Err(InvalidToken::Foreign);
    }
    if claims.expires_at <= now {
        return Err(InvalidToken::Expired);
    }
    Ok(claims)
}

#[cfg(test)]
mod tests {
    use flotilla_runtime::Host;

    use super::*;

    fn claims() -> Claims {
        Claims {
            cluster: ClusterId(7),
            principal: PrincipalArn::root("000000000000"),
            key: Some(("AKIA".into(), 3)),
            issued_at: Timestamp(1_000),
            expires_at: Timestamp(2_000),
            body: Body::Login,
        }
    }

    #[test]
    fn a_token_is_valid_only_for_its_key_purpose_cluster_and_lifetime() {
        let dir = tempfile::tempdir().unwrap();
        let keyring = Keyring::open_or_create(&Host::system(), &dir.path().join("keyring")).unwrap();
        let token = issue(&keyring, Purpose::Login, &claims()).unwrap();
        assert!(!token.contains(':'));
        assert_eq!(open(&keyring, 2, Purpose::Login, ClusterId(7), &token, Timestamp(0)), Err(InvalidToken::Foreign));
        let open = |purpose, cluster, now| open(&keyring, 1, purpose, ClusterId(cluster), &token, Timestamp(now));
        assert_eq!(open(Purpose::Login, 7, 1_999), Ok(claims()));
        assert_eq!(open(Purpose::Bearer, 7, 1_999), Err(InvalidToken::Foreign));
        assert_eq!(open(Purpose::Page, 7, 1_999), Err(InvalidToken::Foreign));
        assert_eq!(open(Purpose::Login, 8, 1_999), Err(InvalidToken::Foreign));
        assert_eq!(open(Purpose::Login, 7, 2_000), Err(InvalidToken::Expired));
    }

    #[test]
    fn a_token_with_one_letter_changed_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let keyring = Keyring::open_or_create(&Host::system(), &dir.path().join("keyring")).unwrap();
        let token = issue(&keyring, Purpose::Login, &claims()).unwrap();
        for at in 0..token.len() {
            let mut letters = token.clone().into_bytes();
            letters[at] = if letters[at] == b'A' { b'B' } else { b'A' };
            let forged = String::from_utf8(letters).unwrap();
            if URL_SAFE_NO_PAD.decode(&forged).is_ok() {
                assert!(
                    open(&keyring, 1, Purpose::Login, ClusterId(7), &forged, Timestamp(0)).is_err(),
                    "a token with letter {at} changed must be rejected"
                );
            }
        }
    }
}
