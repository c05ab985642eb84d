//! Caches compiled policies until the documents or settings change.
//!
//! Invariant: a `PolicySnapshot` reflects exactly the documents and settings of the view it was built from. Views that
//! share both also share the snapshot.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_registry::{
    Settings,
    access::PrincipalArn,
    document::{Documents, ManagedPolicy, PolicySet, RegistryPolicy, Role, User},
    policy::{Kind, Policies, Policy, SubjectKind, Tags, managed},
};
use flotilla_runtime::Recent;
use flotilla_state::View;

/// Maximum number of compiled policies in the cache. The largest take a few tens of KiB each.
const TEXTS: usize = 2_000;
const TEXT_KNOWN: Duration = Duration::from_secs(3600);

/// The actions that a registry policy applies to when `REGISTRY_POLICY_SCOPE` is `V1`.
pub(crate) const FIRST_SCOPE: [&str; 3] =
    ["ecr:ReplicateImage", "ecr:BatchImportUpstreamImage", "ecr:CreateRepository"];

pub(super) struct Library {
    texts: Recent<[u8; 32], Arc<Policy>>,
    shelf: Mutex<Arc<Shelf>>,
}

/// The compiled policies for one version of the documents and settings. A principal's policies are compiled on first
/// use.
pub(super) struct Shelf {
    documents: Arc<Documents>,
    settings: Arc<Settings>,
    /// A number that uniquely identifies this snapshot.
    pub(super) number: u64,
    registry: Option<Policies>,
    /// The users seen so far, by name. Bounded by the number of user documents.
    users: Mutex<HashMap<String, Arc<Member>>>,
    roles: Mutex<HashMap<String, Arc<Member>>>,
}

/// An IAM user or role with its compiled policies.
pub(super) struct Member {
    /// `User` for a user, `Session` for a role.
    pub(super) kind: SubjectKind,
    /// The ARN of the user or role.
    pub(super) arn: String,
    pub(super) id: String,
    pub(super) name: String,
    pub(super) tags: Tags,
    pub(super) policies: Policies,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Poisoning is harmless: each critical section is a single map call or assignment.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Library {
    pub(super) fn new(view: &View) -> Self {
        let texts = Recent::new(TEXTS);
        let shelf = Mutex::new(Arc::new(Shelf::new(&texts, view, 0)));
        Self { texts, shelf }
    }

    pub(super) fn shelf(&self, view: &View) -> Arc<Shelf> {
        let held = lock(&self.shelf).clone();
        if held.is_of(view) {
            return held;
        }
        let next = Arc::new(Shelf::new(&self.texts, view, held.number + 1));
        let mut shelf = lock(&self.shelf);
        // Another thread installed a snapshot meanwhile. Snapshot numbers must never be reused, so take the next one.
        if shelf.number >= next.number {
            if shelf.is_of(view) {
                return shelf.clone();
            }
            let next = Arc::new(Shelf::new(&self.texts, view, shelf.number + 1));
            *shelf = next.clone();
            return next;
        }
        *shelf = next.clone();
        next
    }

    pub(super) fn read(&self, text: &str, kind: Kind) -> Arc<Policy> {
        read(&self.texts, text, kind)
    }

    /// Returns the IAM user, or the role of a session. Returns `None` for any other principal.
    pub(super) fn member(&self, shelf: &Shelf, principal: &PrincipalArn) -> Option<Arc<Member>> {
        let account_id = &shelf.settings.account_id;
        if let Some(path_and_name) = principal.user_of(account_id) {
            let name = path_and_name.rsplit('/').next()?;
            let member = shelf.met(&shelf.users, name, || self.user(shelf, name));
            return member.filter(|member| member.arn == principal.0);
        }
        let (role, _) = principal.session_of(account_id)?;
        shelf.met(&shelf.roles, role, || self.role(shelf, role))
    }

    fn user(&self, shelf: &Shelf, name: &str) -> Option<Member> {
        let user = shelf.documents.get::<User>(name)?;
        Some(Member {
            kind: SubjectKind::User,
            arn: user.arn(&shelf.settings.account_id),
            id: user.id.clone(),
            name: user.name.clone(),
            tags: user.tags.clone(),
            policies: self.collect(shelf, &user.policies),
        })
    }

    fn role(&self, shelf: &Shelf, name: &str) -> Option<Member> {
        let role = shelf.documents.get::<Role>(name)?;
        Some(Member {
            kind: SubjectKind::Session,
            arn: role.arn(&shelf.settings.account_id),
            id: role.id.clone(),
            name: role.name.clone(),
            tags: role.tags.clone(),
            policies: self.collect(shelf, &role.policies),
        })
    }

    fn collect(&self, shelf: &Shelf, set: &PolicySet) -> Policies {
        let inline = set.inline.iter().map(|(name, text)| {
            let name = format!("inline policy '{name}'");
            (Arc::from(name), self.read(text, Kind::Identity))
        });
        let attached = set.attached.iter().filter_map(|arn| {
            let text = match ManagedPolicy::name_in(arn) {
                // A managed policy cannot be deleted while it is attached.
                Some(name) => {
                    shelf.documents.get::<ManagedPolicy>(name).and_then(ManagedPolicy::text).unwrap_or_default()
                }
                // Skip unknown AWS-managed policies: hundreds of them have nothing to do with a registry.
                None => managed::text(arn)?,
            };
            Some((Arc::from(format!("policy {arn}")), self.read(text, Kind::Identity)))
        });
        inline.chain(attached).collect()
    }
}

impl Shelf {
    fn new(texts: &Recent<[u8; 32], Arc<Policy>>, view: &View, number: u64) -> Self {
        let registry = view.documents.only::<RegistryPolicy>().map(|policy| {
            let policy = read(texts, &policy.text, Kind::Registry);
            [(Arc::from("registry policy"), policy)].into_iter().collect()
        });
        let (documents, settings) = (view.documents.clone(), view.settings.clone());
        Self { documents, settings, number, registry, users: Mutex::default(), roles: Mutex::default() }
    }

    fn is_of(&self, view: &View) -> bool {
        Arc::ptr_eq(&self.documents, &view.documents) && Arc::ptr_eq(&self.settings, &view.settings)
    }

    pub(super) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the registry policy if it applies to `action`.
    pub(super) fn registry_on(&self, action: &str) -> Option<&Policies> {
        let is_first_scope =
            self.settings.account_settings.get("REGISTRY_POLICY_SCOPE").is_some_and(|scope| scope == "V1");
        self.registry.as_ref().filter(|_| !is_first_scope || FIRST_SCOPE.contains(&action))
    }

    fn met(
        &self,
        members: &Mutex<HashMap<String, Arc<Member>>>,
        name: &str,
        make: impl FnOnce() -> Option<Member>,
    ) -> Option<Arc<Member>> {
        if let Some(known) = lock(members).get(name) {
            return Some(known.clone());
        }
        let member = Arc::new(make()?);
        lock(members).insert(name.to_owned(), member.clone());
        Some(member)
    }
}

/// Compiles a policy, or returns it from the cache. Stored policies were valid when they were accepted; one that no
/// longer parses denies everything.
fn read(texts: &Recent<[u8; 32], Arc<Policy>>, text: &str, kind: Kind) -> Arc<Policy> {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&[kind as u8]).update(text.as_bytes());
    let key = *hasher.finalize().as_bytes();
    if let Some(policy) = texts.get(&key) {
        return policy;
    }
    let policy = Policy::parse(text, kind).unwrap_or_else(|error| {
        tracing::warn!(?kind, %error, "failed to parse a stored policy; treating it as denying everything");
        Policy::closed()
    });
    let policy = Arc::new(policy);
    texts.put(key, policy.clone(), TEXT_KNOWN);
    policy
}
