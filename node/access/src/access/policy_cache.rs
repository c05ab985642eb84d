//! Caches compiled policies until the account settings or the state's documents (users, roles, policies and similar
//! records) change.
//!
//! Invariant: a `PolicySnapshot` is used only for requests that see exactly the documents and settings from which it
//! was built.

use std::{collections::HashMap, sync::Arc, time::Duration};

use flotilla_registry::{
    Settings,
    access::PrincipalArn,
    cache_rule::CacheRules,
    document::{Documents, IdentityPolicies, ManagedPolicy, RegistryPolicy, Role, User},
    policy::{Kind, Policies, Policy, SubjectKind, Tags, managed},
};
use flotilla_runtime::TtlCache;
use flotilla_state::View;
use parking_lot::Mutex;

/// Maximum number of compiled policies in the cache. The largest take a few tens of KiB each.
const MAX_COMPILED_POLICIES: usize = 2_000;
const COMPILED_POLICY_TTL: Duration = Duration::from_secs(3600);

/// The actions that a registry policy applies to when `REGISTRY_POLICY_SCOPE` is `V1`.
pub(crate) const V1_SCOPE_ACTIONS: [&str; 3] =
    ["ecr:ReplicateImage", "ecr:BatchImportUpstreamImage", "ecr:CreateRepository"];

pub(super) struct PolicyCache {
    compiled: TtlCache<[u8; 32], Arc<Policy>>,
    snapshot: Mutex<Arc<PolicySnapshot>>,
}

/// The compiled policies for one fixed version of the users, roles, policies and settings. Each principal's policies
/// are compiled on first use.
pub(super) struct PolicySnapshot {
    documents: Arc<Documents>,
    settings: Arc<Settings>,
    /// The cache rules decide which repositories have a second spelling.
    rules: Arc<CacheRules>,
    level: u16,
    /// A number that uniquely identifies this snapshot.
    pub(super) number: u64,
    registry: Option<Policies>,
    /// The users whose policies have been compiled so far, by name. Only existing users are added, which bounds the
    /// map.
    users: Mutex<HashMap<String, Arc<IamIdentity>>>,
    roles: Mutex<HashMap<String, Arc<IamIdentity>>>,
}

/// An IAM user or role with its compiled policies.
pub(super) struct IamIdentity {
    /// `User` for a user, `Session` for a role.
    pub(super) kind: SubjectKind,
    /// The ARN of the user or role.
    pub(super) arn: String,
    pub(super) id: String,
    pub(super) name: String,
    pub(super) tags: Tags,
    pub(super) policies: Policies,
}

impl PolicyCache {
    pub(super) fn new(view: &View) -> Self {
        let compiled = TtlCache::new(MAX_COMPILED_POLICIES);
        let snapshot = Mutex::new(Arc::new(PolicySnapshot::new(&compiled, view, 0)));
        Self { compiled, snapshot }
    }

    pub(super) fn snapshot(&self, view: &View) -> Arc<PolicySnapshot> {
        let current = self.snapshot.lock().clone();
        if current.matches_view(view) {
            return current;
        }
        let next = Arc::new(PolicySnapshot::new(&self.compiled, view, current.number + 1));
        let mut snapshot = self.snapshot.lock();
        // Check whether another thread has stored a snapshot meanwhile. If so, the number in `next` is already taken,
        // and numbers must be unique. Use the stored snapshot if it fits `view`, or else build one with a new number.
        if snapshot.number >= next.number {
            if snapshot.matches_view(view) {
                return snapshot.clone();
            }
            let next = Arc::new(PolicySnapshot::new(&self.compiled, view, snapshot.number + 1));
            *snapshot = next.clone();
            return next;
        }
        *snapshot = next.clone();
        next
    }

    pub(super) fn compile(&self, text: &str, kind: Kind) -> Arc<Policy> {
        compile(&self.compiled, text, kind)
    }

    /// Returns the IAM identity behind `principal`. For a user that is the user itself, and for a role session it is
    /// the role. Returns `None` for any other principal.
    pub(super) fn identity(&self, snapshot: &PolicySnapshot, principal: &PrincipalArn) -> Option<Arc<IamIdentity>> {
        let account_id = &snapshot.settings.account_id;
        if let Some(path_and_name) = principal.user_of(account_id) {
            let name = path_and_name.rsplit('/').next()?;
            let member = snapshot.get_or_compile(&snapshot.users, name, || self.user(snapshot, name));
            return member.filter(|member| member.arn == principal.0);
        }
        let (role, _) = principal.session_of(account_id)?;
        snapshot.get_or_compile(&snapshot.roles, role, || self.role(snapshot, role))
    }

    fn user(&self, snapshot: &PolicySnapshot, name: &str) -> Option<IamIdentity> {
        let user = snapshot.documents.get::<User>(name)?;
        Some(IamIdentity {
            kind: SubjectKind::User,
            arn: user.arn(&snapshot.settings.account_id),
            id: user.id.clone(),
            name: user.name.clone(),
            tags: user.tags.clone(),
            policies: self.collect(snapshot, &user.policies),
        })
    }

    fn role(&self, snapshot: &PolicySnapshot, name: &str) -> Option<IamIdentity> {
        let role = snapshot.documents.get::<Role>(name)?;
        Some(IamIdentity {
            kind: SubjectKind::Session,
            arn: role.arn(&snapshot.settings.account_id),
            id: role.id.clone(),
            name: role.name.clone(),
            tags: role.tags.clone(),
            policies: self.collect(snapshot, &role.policies),
        })
    }

    fn collect(&self, snapshot: &PolicySnapshot, set: &IdentityPolicies) -> Policies {
        let inline = set.inline.iter().map(|(name, text)| {
            let name = format!("inline policy '{name}'");
            (Arc::from(name), self.compile(text, Kind::Identity))
        });
        let attached = set.attached.iter().filter_map(|arn| {
            let text = match ManagedPolicy::name_in(arn) {
                // The lookup always succeeds, because a policy cannot be deleted while it is attached.
                Some(name) => {
                    snapshot.documents.get::<ManagedPolicy>(name).and_then(ManagedPolicy::text).unwrap_or_default()
                }
                // Skip an AWS-managed policy that Flotilla does not know. AWS has hundreds that do not concern a
                // registry.
                None => managed::text(arn)?,
            };
            Some((Arc::from(format!("policy {arn}")), self.compile(text, Kind::Identity)))
        });
        inline.chain(attached).collect()
    }
}

impl PolicySnapshot {
    fn new(compiled: &TtlCache<[u8; 32], Arc<Policy>>, view: &View, number: u64) -> Self {
        let registry = view.documents.only::<RegistryPolicy>().map(|policy| {
            let policy = compile(compiled, &policy.text, Kind::Registry);
            [(Arc::from("registry policy"), policy)].into_iter().collect()
        });
        let (documents, settings) = (view.documents.clone(), view.settings.clone());
        Self {
            documents,
            settings,
            rules: view.rules.clone(),
            level: view.meta.level,
            number,
            registry,
            users: Mutex::default(),
            roles: Mutex::default(),
        }
    }

    fn matches_view(&self, view: &View) -> bool {
        Arc::ptr_eq(&self.documents, &view.documents)
            && Arc::ptr_eq(&self.settings, &view.settings)
            && Arc::ptr_eq(&self.rules, &view.rules)
            && self.level == view.meta.level
    }

    pub(super) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the registry policy if it applies to `action`.
    pub(super) fn registry_policy_for(&self, action: &str) -> Option<&Policies> {
        let is_v1_scope =
            self.settings.account_settings.get("REGISTRY_POLICY_SCOPE").is_some_and(|scope| scope == "V1");
        self.registry.as_ref().filter(|_| !is_v1_scope || V1_SCOPE_ACTIONS.contains(&action))
    }

    fn get_or_compile(
        &self,
        members: &Mutex<HashMap<String, Arc<IamIdentity>>>,
        name: &str,
        make: impl FnOnce() -> Option<IamIdentity>,
    ) -> Option<Arc<IamIdentity>> {
        if let Some(known) = members.lock().get(name) {
            return Some(known.clone());
        }
        let member = Arc::new(make()?);
        members.lock().insert(name.to_owned(), member.clone());
        Some(member)
    }
}

/// Compiles a policy, or returns it from the cache. If the text cannot be parsed, returns a policy that denies
/// everything. That should not happen, because policies are validated before they are stored.
fn compile(compiled: &TtlCache<[u8; 32], Arc<Policy>>, text: &str, kind: Kind) -> Arc<Policy> {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&[kind as u8]).update(text.as_bytes());
    let key = *hasher.finalize().as_bytes();
    if let Some(policy) = compiled.get(&key) {
        return policy;
    }
    let policy = Policy::parse(text, kind).unwrap_or_else(|error| {
        tracing::warn!(?kind, %error, "failed to parse a stored policy; treating it as denying everything");
        Policy::deny_all()
    });
    let policy = Arc::new(policy);
    compiled.put(key, policy.clone(), COMPILED_POLICY_TTL);
    policy
}
