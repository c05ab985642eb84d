use crate::{
    BlockReason,
    net::{destinations::NamedBy, origin::UrlOrigin},
};

/// Well-known upstreams whose token service is on another host, as (upstream, service) pairs. Any other token service
/// must be on its upstream's own host, or be listed in `realm_allow`.
const KNOWN_TOKEN_SERVICES: [(&str, &str); 6] = [
    ("registry-1.docker.io", "auth.docker.io"),
    ("registry.redhat.io", "sso.redhat.com"),
    ("registry.gitlab.com", "gitlab.com"),
    ("nvcr.io", "authn.nvidia.com"),
    ("lscr.io", "ghcr.io"),
    ("docker.elastic.co", "docker-auth.elastic.co"),
];

/// Checks that the credential for the upstream `host` may be sent to the token service `realm`. `base` is the
/// upstream's address.
///
/// On success, returns who chose this token service: the operator or the upstream. The caller uses that to decide
/// whether the service may have a private IP address.
///
/// # Errors
/// Fails with the reason if the service must not receive the credential.
pub(crate) fn check_realm(
    host: &str,
    base: &UrlOrigin,
    realm: &UrlOrigin,
    allow: &[String],
    from_loopback: bool,
) -> Result<NamedBy, BlockReason> {
    if base == realm {
        return Ok(NamedBy::Operator);
    }
    if base.https && !realm.https {
        return Err(BlockReason::RealmDowngrade);
    }
    if allow.iter().any(|allowed| realm.matches_authority(allowed)) {
        return Ok(NamedBy::Operator);
    }
    if !realm.https {
        return Err(BlockReason::RealmPlain);
    }
    // Allow a token service on the upstream's own host, even on another port. The operator chose that host, and it
    // receives the credential anyway.
    if realm.matches_authority(host) || realm.host == base.host {
        return Ok(NamedBy::Operator);
    }
    if KNOWN_TOKEN_SERVICES.iter().any(|(upstream, service)| *upstream == host && realm.matches_authority(service)) {
        return Ok(NamedBy::Upstream { from_loopback });
    }
    Err(BlockReason::RealmUnlisted)
}

/// Returns whether an upstream's credential may be sent along with a redirect to `to`. `host` is the upstream's name,
/// and `base` is where its requests normally go.
///
/// Only the upstream itself and well-known or configured token services may get the credential. Another port on the
/// upstream's host is not trusted, because it often belongs to a separate storage service.
pub(crate) fn gets_credential_after_redirect(host: &str, base: &UrlOrigin, to: &UrlOrigin, allow: &[String]) -> bool {
    let is_named = |name: &str| to.matches_authority(name);
    let is_known =
        is_named(host) || KNOWN_TOKEN_SERVICES.iter().any(|(upstream, service)| *upstream == host && is_named(service));
    to == base || allow.iter().any(|allowed| is_named(allowed)) || (to.https && is_known)
}

#[cfg(test)]
mod tests {
    use url::Url;

    use super::*;

    fn ask(host: &str, base: &str, realm: &str, allow: &[&str]) -> Result<NamedBy, BlockReason> {
        let origin = |url| UrlOrigin::of(&Url::parse(url).unwrap()).unwrap();
        let allow: Vec<String> = allow.iter().map(|&host| host.to_owned()).collect();
        check_realm(host, &origin(base), &origin(realm), &allow, false)
    }

    #[test]
    fn a_redirect_takes_the_credential_only_to_the_upstream_and_its_token_services() {
        let origin = |url| UrlOrigin::of(&Url::parse(url).unwrap()).unwrap();
        for (to, gets) in [
            ("https://lscr.io/", true),
            ("https://ghcr.io/", true),
            ("https://listed.example/", true),
            ("http://ghcr.io/", false),
            ("https://lscr.io:9000/", false),
            ("https://auth.docker.io/", false),
        ] {
            let (base, allow) = (origin("https://lscr.io/"), ["listed.example".to_owned()]);
            assert_eq!(gets_credential_after_redirect("lscr.io", &base, &origin(to), &allow), gets, "{to}");
        }
    }

    #[test]
    fn realms_belong_to_their_upstream_or_are_listed() {
        const FOREIGN: Result<NamedBy, BlockReason> = Ok(NamedBy::Upstream { from_loopback: false });
        let hub = "registry-1.docker.io";
        let at_hub = "https://registry-1.docker.io/";
        assert_eq!(ask(hub, at_hub, "https://auth.docker.io/token", &[]), FOREIGN);
        assert_eq!(ask("quay.io", "https://quay.io/", "https://quay.io/v2/auth", &[]), Ok(NamedBy::Operator));
        assert_eq!(ask("r.example", "https://r.example/", "https://r.example:8443/t", &[]), Ok(NamedBy::Operator));
        assert_eq!(ask("r.example", "https://r.example/", "https://t.example/", &["t.example"]), Ok(NamedBy::Operator));
        assert_eq!(ask(hub, "http://127.0.0.1:15000/", "http://127.0.0.1:15000/t", &[]), Ok(NamedBy::Operator));
        assert_eq!(ask(hub, "http://127.0.0.1:15000/", "https://auth.docker.io/token", &[]), FOREIGN);

        // These are the realms that the real registries send.
        for (host, realm) in [
            ("ghcr.io", "https://ghcr.io/token"),
            ("gcr.io", "https://gcr.io/v2/token"),
            ("us-docker.pkg.dev", "https://us-docker.pkg.dev/v2/token"),
            ("public.ecr.aws", "https://public.ecr.aws/token/"),
            ("name.azurecr.io", "https://name.azurecr.io/oauth2/token"),
            ("cgr.dev", "https://cgr.dev/token"),
            ("registry.redhat.io", "https://registry.redhat.io/auth/realms/rhcc/protocol/redhat-docker-v2/auth"),
            ("registry.redhat.io", "https://sso.redhat.com/auth/realms/rhcc/protocol/redhat-docker-v2/auth"),
            ("nvcr.io", "https://nvcr.io/proxy_auth"),
            ("nvcr.io", "https://authn.nvidia.com/token"),
            ("docker.elastic.co", "https://docker-auth.elastic.co/auth"),
            ("lscr.io", "https://ghcr.io/token"),
            ("registry.gitlab.com", "https://gitlab.com/jwt/auth"),
        ] {
            assert!(ask(host, &format!("https://{host}/"), realm, &[]).is_ok(), "{host} {realm}");
        }
        for (host, base, realm, allow) in [
            ("ghcr.io", "https://ghcr.io/", "https://gitlab.com/jwt/auth", &[][..]),
            ("quay.io", "https://quay.io/", "https://auth.docker.io/token", &[][..]),
            (hub, at_hub, "https://auth.docker.io.evil.example/", &[]),
            (hub, at_hub, "https://auth.docker.io:8443/", &[]),
            (hub, at_hub, "http://auth.docker.io/token", &[]),
            (hub, at_hub, "https://169.254.169.254/", &[]),
            ("r.example", "https://r.example/", "http://r.example/t", &["r.example"]),
            ("r.example", "http://r.example:5000/", "http://r.example:5001/t", &[]),
            (hub, "http://127.0.0.1:15000/", "http://127.0.0.1:15001/t", &[]),
        ] {
            assert!(ask(host, base, realm, allow).is_err(), "{host} {realm}");
        }
    }
}
