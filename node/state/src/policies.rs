//! Walks the stored policies, and finds those whose effect an upgrade changes.

use flotilla_base::store::StoreError;
use flotilla_oci::Name;
use flotilla_registry::{
    Repository,
    access::PrincipalArn,
    document::{
        DocumentType, Family, IdentityPolicies, ManagedPolicy, RegistryPolicy, Role, SecretPolicy, SigningProfile, User,
    },
    kms::KmsKey,
    policy::{Correction, Kind, Policy, managed},
};

use crate::{Tables, View};

/// The level of [`crate::Meta::has_strict_policies`].
pub(crate) const STRICT_LEVEL: u16 = 18;
/// Number of repositories that are read at a time.
const PAGE_SIZE: usize = 1_000;

impl Tables<'_> {
    /// Visits each repository that has a policy.
    pub fn for_each_with_policy(&self, mut visit: impl FnMut(Repository)) -> Result<(), StoreError> {
        let mut after: Option<Name> = None;
        loop {
            let page = self.repositories(after.as_ref(), PAGE_SIZE)?;
            let Some(last) = page.last() else { return Ok(()) };
            after = Some(last.name.clone());
            page.into_iter().filter(|repository| repository.settings.policy.is_some()).for_each(&mut visit);
        }
    }
}

impl View {
    fn holders(&self) -> impl Iterator<Item = (String, &IdentityPolicies)> {
        let users = self.documents.all::<User>().map(|(_, user)| (format!("user {}", user.name), &user.policies));
        users.chain(self.documents.all::<Role>().map(|(_, role)| (format!("role {}", role.name), &role.policies)))
    }

    /// Returns whether an ARN names a user or a role of this account that does not exist.
    pub fn lacks_principal(&self, arn: &str) -> bool {
        let (account_id, name) = (&self.settings.account_id, arn.rsplit('/').next().unwrap_or_default());
        let role = self.documents.get::<Role>(name).map(|role| role.arn(account_id));
        let user = self.documents.get::<User>(name).map(|user| user.arn(account_id));
        let robot = self.tables().robot(name).ok().flatten().map(|_| PrincipalArn::user(account_id, name).0);
        arn.starts_with(&format!("arn:aws:iam::{account_id}:"))
            && arn.contains('/')
            && ![role, user, robot].iter().flatten().any(|known| known == arn)
    }

    /// Visits the policies of IAM, of keys and of the registry, each with its owner.
    pub fn for_each_policy_document(&self, visit: &mut dyn FnMut(String, Kind, &str)) {
        for (holder, policies) in self.holders() {
            for (name, text) in &policies.inline {
                visit(format!("policy {name} of {holder}"), Kind::Identity, text);
            }
        }
        for (_, role) in self.documents.all::<Role>() {
            visit(format!("trust policy of role {}", role.name), Kind::Trust, &role.trust);
        }
        for (_, policy) in self.documents.all::<ManagedPolicy>() {
            visit(format!("managed policy {}", policy.name), Kind::Identity, policy.text().unwrap_or_default());
        }
        for (_, key) in self.documents.all::<KmsKey>() {
            visit(format!("policy of key {}", key.name), Kind::Key, &key.policy);
        }
        if let Some(policy) = self.documents.only::<RegistryPolicy>() {
            visit("registry policy".to_owned(), Kind::Registry, &policy.text);
        }
    }

    /// Visits the corrections of the stored policies, each with its policy's owner. From level 18 on there are none.
    pub fn for_each_correction(&self, visit: &mut dyn FnMut(&str, Correction)) -> Result<(), StoreError> {
        if self.meta.has_strict_policies() {
            return Ok(());
        }
        let of_secrets = self.tables().all_documents(Family::SecretPolicy)?;
        for policy in of_secrets.iter().filter_map(|record| SecretPolicy::of(&record.document)) {
            let text = match Policy::parse(&policy.text, Kind::Key) {
                Ok(_) => "the policy is enforced from level 18 on".to_owned(),
                Err(error) => format!("the policy is invalid ({error}), and denies everything from level 18 on"),
            };
            visit(&format!("policy of secret {}", policy.secret), Correction { text, needs_review: true });
        }
        let registry =
            self.documents.only::<RegistryPolicy>().and_then(|it| Policy::parse(&it.text, Kind::Registry).ok());
        for (holder, policies) in self.holders() {
            let own = |arn| self.documents.get::<ManagedPolicy>(ManagedPolicy::name_in(arn)?)?.text();
            let attached = policies.attached.iter().filter_map(|arn| managed::text(arn).or_else(|| own(arn)));
            let texts = policies.inline.values().map(String::as_str).chain(attached);
            let parsed = Vec::from_iter(texts.filter_map(|text| Policy::parse(text, Kind::Identity).ok()));
            for correction in Policy::lost_calls(&parsed, registry.as_ref()) {
                visit(&format!("policies of {holder}"), correction);
            }
        }
        let inherited = |arn: &str| Correction {
            text: format!("{arn} does not exist, and a new one of that name still gets its grant"),
            needs_review: true,
        };
        for (_, profile) in self.documents.all::<SigningProfile>() {
            for arn in profile.permissions.values().filter(|arn| self.lacks_principal(arn)) {
                visit(&format!("permissions of signing profile {}", profile.name), inherited(arn));
            }
        }
        let mut examine = |owner: String, kind: Kind, text: &str, repository: Option<&Name>| {
            let (Ok(policy), account_id) = (Policy::parse(text, kind), &self.settings.account_id) else { return };
            let denies = policy.one_sided_denies(repository, &self.rules, account_id);
            policy.corrections(kind, account_id).into_iter().chain(denies).for_each(|it| visit(&owner, it));
            for arn in policy.admitted_arns().filter(|arn| self.lacks_principal(arn)) {
                visit(&owner, inherited(arn));
            }
        };
        self.for_each_policy_document(&mut |owner, kind, text| examine(owner, kind, text, None));
        for template in self.tables().templates()?.iter() {
            let text = template.settings.policy.as_deref().unwrap_or_default();
            examine(format!("policy of template {}", template.prefix), Kind::Repository, text, None);
        }
        self.tables().for_each_with_policy(|repository| {
            let text = repository.settings.policy.unwrap_or_default();
            examine(
                format!("policy of repository {}", repository.name),
                Kind::Repository,
                &text,
                Some(&repository.name),
            );
        })
    }

    /// Returns the level up to `supported` to which the cluster may rise without an operator.
    pub fn unattended_level(&self, supported: u16) -> u16 {
        let mut needs_review = false;
        let walked = self.for_each_correction(&mut |_, correction| needs_review |= correction.needs_review);
        if needs_review || walked.is_err() { supported.min(STRICT_LEVEL - 1) } else { supported }
    }
}
