//! Describes how real registries differ from the reference implementation, `distribution`. `docs/upstreams.md` names
//! the source of each entry.

/// The behaviour of one registry. Fields that a profile does not set are those of [`PLAIN`].
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// A short name, which tests use as the prefix of the cache rule.
    pub name: &'static str,
    pub host: &'static str,
    pub sign_in: SignIn,
    pub access: Access,
    /// Whether repositories below `private/` need the login.
    pub has_private: bool,
    pub unknown: Unknown,
    pub forward: Forward,
    pub blobs: Blobs,
    pub blob_head: BlobHead,
    pub digest_header: DigestHeader,
    pub tags: Tags,
    pub referrers: Referrers,
    /// Whether manifests carry Docker Hub's `ratelimit-*` headers.
    pub rate_limit_headers: bool,
}

#[derive(Clone, Copy, Debug)]
pub enum SignIn {
    None,
    /// Basic authentication, with this challenge.
    Basic(&'static str),
    /// Basic authentication, with a password from ECR's `GetAuthorizationToken`.
    Ecr,
    Bearer(Tokens),
}

/// A token service, and the `WWW-Authenticate` challenge that points to it.
#[derive(Clone, Copy, Debug)]
pub struct Tokens {
    pub path: &'static str,
    /// The challenge's `service` value verbatim, including any quotes.
    pub service: Option<&'static str>,
    pub on_other_host: bool,
    /// The JSON members of the token response that contain the token.
    pub members: &'static [&'static str],
    pub expires_in_seconds: Option<u64>,
    /// A scope that every challenge names. If set, any token is valid for all repositories.
    pub fixed_scope: Option<&'static str>,
    /// The action that a token needs for `tags/list`.
    pub list_action: &'static str,
    /// Whether an anonymous request without a scope gets 403.
    pub needs_scope: bool,
    /// The status for a token that has expired. Only 401 comes with a challenge.
    pub expired_status: u16,
    /// The challenge sent when a valid token lacks permission. `None` means the usual Bearer challenge.
    pub denial_challenge: Option<&'static str>,
}

/// The credential that a client must present for a public repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// No credential, although `/v2/` may still send a challenge.
    Open,
    /// No credential for GET, but an anonymous token for HEAD.
    OpenButHead,
    /// An anonymous token.
    Token,
    /// A login, because no repository is public.
    Login,
}

/// The answer for a repository that does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unknown {
    NotFound,
    /// 401, as for a private repository.
    Unauthorized,
    /// The token service answers 403.
    NoToken,
}

/// Whether the host only redirects to another registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forward {
    No,
    /// Redirects every request to a registry that has its own authentication.
    All,
    /// Redirects everything except `/v2/` to an open registry, which has the repositories below this path. Only
    /// referrers requests keep their query.
    Below(&'static str),
}

/// How a registry serves a GET of a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blobs {
    Direct,
    /// A redirect of this status to a signed URL on another host, which refuses an `Authorization` header.
    Storage(u16),
    /// 302 with a relative `Location`.
    Relative,
}

/// How a registry answers a HEAD of a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlobHead {
    LikeGet,
    /// The registry answers HEAD itself, although it redirects GET.
    Direct,
    /// The registry answers 401 even with a valid token.
    Unauthorized,
    /// Redirected like GET, to a URL that answers HEAD with 403.
    SignedForGet,
}

/// Which answers for a manifest have `Docker-Content-Digest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DigestHeader {
    Always,
    HeadOnly,
    Never,
}

/// How `tags/list` is divided into pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tags {
    /// All tags on one page, unless the client sends `n`.
    OnRequest,
    /// 100 a page, unless the client sends `n`.
    Default100,
    /// At most 100 a page.
    AtMost100,
    /// 100 a page unless the client sends `n`, which may be 1000 at most. Unsorted, as `text/plain`, with an absolute
    /// `Link` whose `last` is opaque.
    Ecr,
    /// As `OnRequest`, but the `Link` lacks the first part of the repository's name.
    LinkLacksFirstPart,
    /// As `OnRequest`, but the `Link` has an internal path, which answers 400.
    LinkIsInternal,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Referrers {
    Api,
    /// Only the fallback tag; the API's path answers with this status.
    Tag(u16),
    /// Only the fallback tag; the API's path redirects to a web page on another host.
    TagAndWebPage,
}

const TOKENS: Tokens = Tokens {
    path: "/token",
    service: None,
    on_other_host: false,
    members: &["token"],
    expires_in_seconds: None,
    fixed_scope: None,
    list_action: "pull",
    needs_scope: false,
    expired_status: 401,
    denial_challenge: None,
};

const fn tokens(path: &'static str, service: &'static str) -> Tokens {
    Tokens { path, service: Some(service), ..TOKENS }
}

/// The behaviour of `distribution` with token authentication and a local disk.
const PLAIN: Profile = Profile {
    name: "",
    host: "",
    sign_in: SignIn::Bearer(TOKENS),
    access: Access::Token,
    has_private: true,
    unknown: Unknown::NotFound,
    forward: Forward::No,
    blobs: Blobs::Direct,
    blob_head: BlobHead::LikeGet,
    digest_header: DigestHeader::Always,
    tags: Tags::OnRequest,
    referrers: Referrers::Tag(404),
    rate_limit_headers: false,
};

const OPEN: Profile = Profile { sign_in: SignIn::None, access: Access::Open, has_private: false, ..PLAIN };

const GHCR: Profile = Profile {
    name: "ghcr",
    host: "ghcr.io",
    sign_in: SignIn::Bearer(tokens("/token", "\"ghcr.io\"")),
    unknown: Unknown::NoToken,
    blobs: Blobs::Storage(307),
    blob_head: BlobHead::SignedForGet,
    tags: Tags::Default100,
    referrers: Referrers::TagAndWebPage,
    ..PLAIN
};

/// The profiles of the built-in upstreams, followed by three self-hosted products.
pub static PROFILES: [Profile; 18] = [
    Profile {
        name: "docker-hub",
        host: "registry-1.docker.io",
        sign_in: SignIn::Bearer(Tokens {
            on_other_host: true,
            members: &["token", "access_token"],
            expires_in_seconds: Some(300),
            ..tokens("/token", "\"registry.docker.io\"")
        }),
        unknown: Unknown::Unauthorized,
        blobs: Blobs::Storage(307),
        rate_limit_headers: true,
        ..PLAIN
    },
    Profile {
        name: "ecr-public",
        host: "public.ecr.aws",
        sign_in: SignIn::Bearer(Tokens {
            fixed_scope: Some("aws"),
            expired_status: 400,
            ..tokens("/token/", "\"public.ecr.aws\"")
        }),
        has_private: false,
        blobs: Blobs::Storage(307),
        blob_head: BlobHead::Unauthorized,
        digest_header: DigestHeader::HeadOnly,
        tags: Tags::Ecr,
        ..PLAIN
    },
    Profile {
        name: "ecr",
        host: "123456789012.dkr.ecr.eu-west-1.amazonaws.com",
        sign_in: SignIn::Ecr,
        access: Access::Login,
        blobs: Blobs::Storage(307),
        digest_header: DigestHeader::HeadOnly,
        tags: Tags::Ecr,
        referrers: Referrers::Api,
        ..PLAIN
    },
    Profile {
        name: "quay",
        host: "quay.io",
        sign_in: SignIn::Bearer(tokens("/v2/auth", "\"quay.io\"")),
        access: Access::Open,
        unknown: Unknown::Unauthorized,
        blobs: Blobs::Storage(302),
        blob_head: BlobHead::Direct,
        tags: Tags::AtMost100,
        referrers: Referrers::Api,
        ..PLAIN
    },
    Profile {
        name: "k8s",
        host: "registry.k8s.io",
        sign_in: SignIn::Bearer(Tokens { expires_in_seconds: Some(3600), ..tokens("/token", "\"registry.k8s.io\"") }),
        forward: Forward::Below("k8s-artifacts-prod/images/"),
        blobs: Blobs::Relative,
        referrers: Referrers::Api,
        ..OPEN
    },
    GHCR,
    Profile {
        name: "gitlab",
        host: "registry.gitlab.com",
        sign_in: SignIn::Bearer(Tokens {
            on_other_host: true,
            needs_scope: true,
            ..tokens("/jwt/auth", "\"container_registry\"")
        }),
        unknown: Unknown::NoToken,
        ..PLAIN
    },
    Profile {
        name: "azure",
        host: "example.azurecr.io",
        sign_in: SignIn::Bearer(Tokens {
            members: &["access_token"],
            list_action: "metadata_read",
            ..tokens("/oauth2/token", "\"example.azurecr.io\"")
        }),
        access: Access::Login,
        blobs: Blobs::Storage(307),
        referrers: Referrers::Api,
        ..PLAIN
    },
    Profile {
        name: "chainguard",
        host: "cgr.dev",
        sign_in: SignIn::Bearer(Tokens { needs_scope: true, ..tokens("/token", "\"cgr.dev\"") }),
        unknown: Unknown::NoToken,
        blobs: Blobs::Storage(307),
        ..PLAIN
    },
    Profile { name: "mcr", host: "mcr.microsoft.com", blobs: Blobs::Storage(307), ..OPEN },
    Profile {
        name: "redhat-access",
        host: "registry.access.redhat.com",
        blobs: Blobs::Storage(302),
        digest_header: DigestHeader::Never,
        ..OPEN
    },
    Profile {
        name: "redhat",
        host: "registry.redhat.io",
        sign_in: SignIn::Bearer(tokens("/auth/realms/rhcc/protocol/redhat-docker-v2/auth", "\"docker-registry\"")),
        access: Access::Login,
        blobs: Blobs::Storage(302),
        digest_header: DigestHeader::Never,
        ..PLAIN
    },
    Profile {
        name: "gcr",
        host: "gcr.io",
        sign_in: SignIn::Bearer(tokens("/v2/token", "gcr.io")),
        blobs: Blobs::Relative,
        referrers: Referrers::Api,
        ..PLAIN
    },
    Profile {
        name: "nvcr",
        host: "nvcr.io",
        sign_in: SignIn::Bearer(Tokens { path: "/proxy_auth", ..TOKENS }),
        ..PLAIN
    },
    Profile { name: "lscr", host: "lscr.io", has_private: false, forward: Forward::All, ..GHCR },
    Profile {
        name: "harbor",
        host: "harbor.example",
        sign_in: SignIn::Bearer(Tokens {
            denial_challenge: Some("Basic realm=\"harbor\""),
            ..tokens("/service/token", "\"harbor-registry\"")
        }),
        access: Access::OpenButHead,
        unknown: Unknown::Unauthorized,
        referrers: Referrers::Api,
        ..PLAIN
    },
    Profile {
        name: "artifactory",
        host: "artifactory.example",
        sign_in: SignIn::Bearer(tokens("/artifactory/api/docker/team/v2/token", "\"artifactory.example\"")),
        blobs: Blobs::Storage(302),
        tags: Tags::LinkLacksFirstPart,
        referrers: Referrers::Tag(406),
        ..PLAIN
    },
    Profile {
        name: "nexus",
        host: "nexus.example",
        sign_in: SignIn::Basic("BASIC realm=\"Sonatype Nexus Repository Manager\""),
        access: Access::Login,
        tags: Tags::LinkIsInternal,
        ..PLAIN
    },
];

impl Profile {
    /// Whether a cache rule may name the host without an entry in `rules.allowed_upstreams`.
    pub fn is_built_in(&self) -> bool {
        flotilla_registry::upstream::is_built_in(self.host)
    }

    pub(super) const fn tokens(&self) -> Option<&Tokens> {
        match &self.sign_in {
            SignIn::Bearer(tokens) => Some(tokens),
            SignIn::None | SignIn::Basic(_) | SignIn::Ecr => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_registry::upstream::{ALSO_ALLOWED, KNOWN};

    use super::*;

    #[test]
    fn every_built_in_upstream_has_a_profile() {
        for known in KNOWN {
            assert!(PROFILES.iter().any(|profile| known.host.matches(profile.host)), "{}", known.id);
        }
        for host in ALSO_ALLOWED {
            assert!(PROFILES.iter().any(|profile| profile.host == host), "{host}");
        }
    }

    #[test]
    fn every_profile_has_a_row_in_the_documentation() {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/upstreams.md")).unwrap();
        for profile in &PROFILES {
            assert!(page.contains(&format!("\n| `{}` |", profile.name)), "{}", profile.name);
        }
    }
}
