//! A mock of one real registry: scripted upstreams for each of its hosts, which answer as its [`Profile`] says.

mod content;
mod sign_in;
#[cfg(test)]
mod tests;

use std::{
    collections::HashMap,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{
    Request, Shared, Upstream,
    profile::{Blobs, Forward, Profile, Referrers, SignIn},
    store::Store,
    wire::{Answer, Head},
};
use crate::{Content, Image, image::OCI_INDEX, ports};

/// The job of one host of a registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// The host that appears in image references.
    Registry,
    /// A second registry, to which the first one redirects.
    Backend,
    /// A token service on a separate host, or the ECR API.
    Tokens,
    /// Blob storage, or any other host that is not a registry.
    Storage,
}

/// A running mock; dropping it closes its ports.
pub struct Mock {
    site: Arc<Site>,
    hosts: Vec<(Role, Upstream)>,
}

/// The state that the hosts of one mock share.
pub(super) struct Site {
    profile: &'static Profile,
    addresses: HashMap<Role, SocketAddr>,
    store: Mutex<Store>,
    /// Descriptors of referrers, by repository and subject.
    referrers: Mutex<HashMap<(String, String), Vec<Value>>>,
    tokens: Mutex<sign_in::Issued>,
    /// The blobs for which a signed URL was issued, by digest.
    signed: Mutex<HashMap<String, Content>>,
    manifest_gets: Mutex<u64>,
}

impl Mock {
    /// Starts an empty registry that behaves as `profile` describes.
    pub fn start(profile: &'static Profile) -> Self {
        let tokens_elsewhere =
            matches!(profile.sign_in, SignIn::Ecr) || profile.tokens().is_some_and(|tokens| tokens.on_other_host);
        let roles = [
            (Role::Registry, true),
            (Role::Backend, profile.forward != Forward::No),
            (Role::Tokens, tokens_elsewhere),
            (Role::Storage, matches!(profile.blobs, Blobs::Storage(_))),
        ];
        let addresses = roles.into_iter().filter(|(_, exists)| *exists).map(|(role, _)| {
            // Give the storage host another IP address, because Go clients forward `Authorization` if a redirect
            // changes only the port.
            let ip = if role == Role::Storage { Ipv4Addr::new(127, 0, 0, 2) } else { Ipv4Addr::LOCALHOST };
            (role, SocketAddr::from((ip, ports::free().port())))
        });
        let site = Arc::new(Site {
            profile,
            addresses: addresses.collect(),
            store: Mutex::default(),
            referrers: Mutex::default(),
            tokens: Mutex::default(),
            signed: Mutex::default(),
            manifest_gets: Mutex::default(),
        });
        let hosts = site.addresses.iter().map(|(&role, &address)| {
            let shared = Arc::new(Shared { site: Some((Arc::clone(&site), role)), ..Shared::default() });
            let mut host = Upstream { shared, address, runtime: None };
            host.listen();
            (role, host)
        });
        Self { hosts: hosts.collect(), site }
    }

    /// Returns the node configuration that maps each profile's host to its mock.
    pub fn configuration(mocks: &[Self]) -> String {
        // Nodes allow the real token services by default, but the mocks' token services must be listed in
        // `realm_allow`.
        let realms = mocks.iter().filter(|mock| mock.profile().tokens().is_some());
        let realms = realms.filter(|mock| mock.site.token_role() != Role::Registry);
        let realms: Vec<_> = realms.map(|mock| mock.site.addresses[&mock.site.token_role()].to_string()).collect();
        let added = mocks.iter().map(Self::profile).filter(|profile| !profile.is_built_in());
        let added: Vec<_> = added.map(|profile| profile.host).collect();
        let mut text = format!("[rules]\nallowed_upstreams = {added:?}\n[upstream]\nrealm_allow = {realms:?}\n");
        for Self { site, .. } in mocks {
            text +=
                &format!("[upstream.hosts.\"{}\"]\nbase_url = \"{}\"\n", site.profile.host, site.url(Role::Registry));
            if matches!(site.profile.sign_in, SignIn::Ecr) {
                text += &format!("ecr_endpoint = \"{}\"\n", site.url(Role::Tokens));
            }
        }
        text
    }

    pub fn profile(&self) -> &'static Profile {
        self.site.profile
    }

    /// The registry's `127.0.0.1:PORT`.
    pub fn host(&self) -> String {
        self.site.addresses[&Role::Registry].to_string()
    }

    /// Returns the secret value that a cache rule needs to authenticate to this mock.
    pub fn secret(&self) -> Value {
        let (user, password) = self.site.login();
        match self.profile().sign_in {
            SignIn::Ecr => json!({"accessKeyId": sign_in::ACCESS_KEY_ID, "secretAccessKey": "secret-access-key"}),
            _ => json!({"username": user, "accessToken": password}),
        }
    }

    /// Whether this value of an `Authorization` header is the mock's own login, or one of its tokens.
    pub fn owns(&self, authorization: &str) -> bool {
        self.site.owns(authorization)
    }

    /// Stores `image` with its blobs and child images in `repository`, and points `tag` at it.
    pub fn put(&self, repository: &str, tag: &str, image: &Image) {
        let mut store = self.site.store.lock();
        store.put_image(repository, image);
        store.tag(repository, tag, image.digest());
    }

    pub fn put_blob(&self, repository: &str, content: &Content) {
        self.site.store.lock().put_blob(repository, content);
    }

    /// Stores a manifest that has a `subject`. If the profile lacks the referrers API, also updates the fallback tag,
    /// as clients do.
    ///
    /// # Panics
    /// If the manifest has no subject.
    pub fn put_referrer(&self, repository: &str, referrer: &Image) {
        let manifest: Value = serde_json::from_slice(&referrer.manifest.bytes()).expect("a manifest is JSON");
        let subject = manifest["subject"]["digest"].as_str().expect("a referrer has a subject");
        let descriptor = json!({
            "mediaType": referrer.media_type,
            "digest": referrer.digest(),
            "size": referrer.manifest.len(),
            "artifactType": manifest.get("artifactType").unwrap_or(&manifest["config"]["mediaType"]),
            "annotations": manifest.get("annotations").unwrap_or(&json!({})),
        });
        self.site.store.lock().put_image(repository, referrer);
        self.site.referrers.lock().entry((repository.to_owned(), subject.to_owned())).or_default().push(descriptor);
        if self.profile().referrers != Referrers::Api {
            let index = Image::from_parts(OCI_INDEX, self.site.referrers_index(repository, subject), vec![], vec![]);
            self.put(repository, &subject.replace(':', "-"), &index);
        }
    }

    /// Expires every token issued so far.
    pub fn expire_tokens(&self) {
        self.site.tokens.lock().expire();
    }

    /// Stops all hosts of the registry.
    pub fn off(&mut self) {
        self.hosts.iter_mut().for_each(|(_, host)| host.off());
    }

    /// All requests so far, with the host that received each.
    pub fn requests(&self) -> Vec<(Role, Request)> {
        let of_hosts = self.hosts.iter().map(|(role, host)| (*role, host.requests()));
        of_hosts.flat_map(|(role, requests)| requests.into_iter().map(move |request| (role, request))).collect()
    }
}

impl Site {
    /// Answers a request that arrived at the host with `role`.
    pub(super) fn answer(&self, role: Role, head: &Head) -> Answer {
        if let Some(digest) = head.path.strip_prefix(content::SIGNED_PATH) {
            return self.signed_blob(role, head, digest);
        }
        if role == self.token_role()
            && let Some(answer) = self.issue(head)
        {
            return answer;
        }
        if head.path.starts_with(content::INTERNAL_PATH) {
            return Answer::error(400, "UNSUPPORTED");
        }
        let (Role::Registry | Role::Backend, Some(rest)) = (role, head.path.strip_prefix("/v2/")) else {
            return Answer::new(404, Content::from_bytes("<!doctype html><title>Not found</title>"))
                .with("Content-Type", "text/html");
        };
        let forward = |target: &str| content::redirect(307, &format!("{}/v2/{target}", self.url(Role::Backend)));
        let with_query = if head.query.is_empty() { rest.to_owned() } else { format!("{rest}?{}", head.query) };
        match (role, self.profile.forward) {
            (Role::Registry, Forward::All) => forward(&with_query),
            (Role::Registry, Forward::Below(path)) if !rest.is_empty() => {
                forward(&format!("{path}{}", if rest.contains("/referrers/") { &with_query } else { rest }))
            }
            (Role::Backend, Forward::Below(path)) => self.serve(role, head, rest.strip_prefix(path).unwrap_or(rest)),
            _ => self.serve(role, head, rest),
        }
    }

    fn url(&self, role: Role) -> String {
        format!("http://{}", self.addresses[&role])
    }

    /// The host that issues tokens.
    fn token_role(&self) -> Role {
        if self.addresses.contains_key(&Role::Tokens) {
            Role::Tokens
        } else if self.profile.forward == Forward::All {
            Role::Backend
        } else {
            Role::Registry
        }
    }

    fn exists(&self, repository: &str) -> bool {
        self.store.lock().has(repository)
    }
}

/// The values of the query parameter `name`.
fn parameters(head: &Head, name: &str) -> Vec<String> {
    let pairs = url::form_urlencoded::parse(head.query.as_bytes());
    pairs.filter(|(key, _)| key == name).map(|(_, value)| value.into_owned()).collect()
}
