use std::{path::PathBuf, sync::Arc};

use flotilla_peer::Router;
use prometheus_client::registry::Registry;

use crate::{
    Access, AccessConfig, Agents, Audit, AuditConfig, BackgroundWarmer, Configuration, ConsoleForms, ConsoleSessions,
    Events, Explain, FailedPull, Gates, ImageUses, Images, Inspector, KeyUses, Keys, Lifecycle, LimitsConfig,
    ManagedSigning, Migrations, Outbound, Parts, PolicyTexts, Prefetch, Principals, Profiles, Proposer, Pull,
    PullConfig, PullCounter, PullFailure, PullLog, PullLogConfig, Push, Remotes, Replications, Repositories, Rollouts,
    Rules, RulesConfig, ScanBlobs, ScanInputs, Scans, Secrets, Sessions, Stacks, Templates, Warmer, limits::Limits,
    migration::MigrationServices, servable::Servable,
};

/// All services of one node, which the APIs and background jobs call. This type only wires them together.
pub struct Services {
    pub access: Arc<Access>,
    pub agents: Agents,
    pub principals: Principals,
    pub key_uses: Arc<KeyUses>,
    pub sessions: Sessions,
    pub console: ConsoleSessions,
    pub console_forms: ConsoleForms,
    pub pull: Arc<Pull>,
    pub pull_counts: Arc<PullCounter>,
    pub pull_log: Arc<PullLog>,
    pub keys: Arc<Keys>,
    pub prefetch: Arc<Prefetch>,
    pub push: Arc<Push>,
    pub profiles: Arc<Profiles>,
    pub signing: Arc<ManagedSigning>,
    pub migrations: Arc<Migrations>,
    pub rules: Arc<Rules>,
    pub secrets: Secrets,
    pub templates: Templates,
    pub repositories: Repositories,
    pub images: Images,
    pub image_uses: ImageUses,
    pub inspector: Inspector,
    pub outbound: Arc<Outbound>,
    pub lifecycle: Arc<Lifecycle>,
    pub configuration: Configuration,
    pub replications: Replications,
    pub remotes: Remotes,
    pub stacks: Stacks,
    pub policies: PolicyTexts,
    pub explain: Explain,
    pub rollouts: Arc<Rollouts>,
    pub warm: Arc<Warmer>,
    pub warmings: Arc<BackgroundWarmer>,
    pub gates: Arc<Gates>,
    pub scans: Scans,
    pub scan_inputs: Arc<ScanInputs>,
    pub events: Events,
    pub audit: Arc<Audit>,
}

/// The configuration of all services.
#[derive(Clone, Debug, Default)]
pub struct ServicesConfig {
    pub access: AccessConfig,
    pub limits: LimitsConfig,
    pub pull: PullConfig,
    pub rules: RulesConfig,
    pub audit: AuditConfig,
    /// The folder of the audit log. `None` disables auditing.
    pub audit_dir: Option<PathBuf>,
    pub pull_log: PullLogConfig,
    /// The folder of the pull log. `None` disables it.
    pub pull_log_dir: Option<PathBuf>,
}

impl Services {
    /// Records a failed pull. The rollouts learn here of what [`Pull`] cannot tell them: a denial by a policy, and a
    /// manifest that a client, unlike a prefetch, has asked for in vain.
    pub fn record_failed_pull(&self, pull: FailedPull, failure: PullFailure) {
        if let Some(reference) = &pull.manifest
            && (failure.reason == "denied"
                || reference.tag().is_none() && !matches!(failure.reason, "sign-in" | "request"))
        {
            self.pull.recent.note_refusal(&pull.repository, reference);
        }
        self.pull_log.record_failure(pull, failure);
    }

    /// Records a pull that [`Pull`] has not seen fail, because the client left first or the response broke off.
    pub fn record_unfinished_pull(&self, pull: FailedPull, failure: PullFailure) {
        self.pull.count_unfinished(pull.layer.is_some());
        self.pull_log.record_failure(pull, failure);
    }

    pub fn new(parts: &Parts, config: ServicesConfig, registry: &mut Registry) -> Arc<Self> {
        let for_access = &parts.for_access();
        let audit = Audit::start(for_access, &config.audit, config.audit_dir, registry);
        let proposer = Proposer::from_consensus(parts.consensus.clone()).with_audit(&audit);
        let limits = Limits::new(config.limits, registry);
        let key_uses = KeyUses::start(&parts.host, proposer.clone());
        let issuers = config.access.oidc.clone();
        let access = Arc::new(Access::new(for_access, config.access, proposer.clone(), key_uses.clone(), registry));
        let pull_counts = PullCounter::start(parts, proposer.clone());
        let scan_blobs = Arc::new(ScanBlobs::new(parts));
        let gates = Arc::new(Gates::new(parts, access.policy_engine(), scan_blobs.clone(), proposer.clone(), registry));
        let servable = Arc::new(Servable::new(parts, gates.clone()));
        let pull =
            Pull::new(parts, config.pull, limits, servable.clone(), pull_counts.clone(), proposer.clone(), registry);
        let prefetch = Prefetch::start(parts, pull.clone(), proposer.clone(), registry);
        let configuration = Configuration::new(parts, proposer.clone());
        let warm = Arc::new(Warmer::new(parts, access.clone(), pull.clone()));
        let rules = Arc::new(Rules::new(parts, config.rules, access.clone(), proposer.clone()));
        let profiles = Arc::new(Profiles::new(parts, proposer.clone()));
        let keys = Arc::new(Keys::new(parts, access.clone(), proposer.clone()));
        let push = Arc::new(Push::new(parts, access.clone(), servable.clone(), pull.clone(), proposer.clone()));
        let migrating = MigrationServices {
            access: access.clone(),
            rules: rules.clone(),
            repositories: Repositories::new(parts, access.policy_engine(), keys.clone(), proposer.clone()),
            push: push.clone(),
            servable: servable.clone(),
        };
        let agents = Agents::new(parts, pull.clone(), servable.clone(), registry);
        let rollouts = Rollouts::new(parts, access.clone(), pull.clone(), warm.clone(), agents.fleet.clone());
        Arc::new(Self {
            signing: Arc::new(ManagedSigning::new(push.clone(), profiles.clone())),
            profiles,
            gates,
            remotes: Remotes::new(parts, rules.clone(), configuration.clone()),
            agents,
            rollouts: Arc::new(rollouts),
            principals: Principals::new(for_access, proposer.clone()),
            key_uses: key_uses.clone(),
            sessions: Sessions::new(for_access, access.clone(), issuers, audit.clone(), key_uses, proposer.clone()),
            console_forms: ConsoleForms::new(access.clone()),
            console: ConsoleSessions::new(for_access, access.clone(), audit.clone()),
            scans: Scans::new(parts, access.policy_engine(), scan_blobs.clone(), proposer.clone()),
            scan_inputs: Arc::new(ScanInputs::new(parts, scan_blobs, pull.clone(), rules.clone(), proposer.clone())),
            rules,
            explain: Explain::new(access.clone(), servable.clone(), pull.clone(), prefetch.clone()),
            prefetch,
            warm: warm.clone(),
            warmings: Arc::new(BackgroundWarmer::new(parts, access.clone(), warm, proposer.clone())),
            push,
            migrations: Arc::new(Migrations::new(parts, migrating, proposer.clone(), registry)),
            secrets: Secrets::new(parts, proposer.clone()),
            templates: Templates::new(parts, proposer.clone()),
            repositories: Repositories::new(parts, access.policy_engine(), keys.clone(), proposer.clone()),
            keys,
            images: Images::new(parts, proposer.clone(), servable.clone(), pull.clone(), pull_counts.clone()),
            pull_counts,
            pull_log: PullLog::start(parts, access.clone(), &config.pull_log, config.pull_log_dir, registry),
            image_uses: ImageUses::new(parts, access.policy_engine(), pull.clone(), proposer.clone(), registry),
            outbound: Arc::new(Outbound::new(parts, access.clone(), servable.clone(), pull.clone())),
            inspector: Inspector::new(parts, servable.clone()),
            lifecycle: Arc::new(Lifecycle::new(parts, configuration.clone(), proposer.clone())),
            configuration,
            replications: Replications::new(parts, access.policy_engine(), servable, proposer.clone()),
            stacks: Stacks::new(parts, proposer.clone()),
            policies: PolicyTexts::new(for_access, access.clone(), proposer.clone()),
            events: Events::new(parts, access.policy_engine(), proposer),
            audit,
            pull,
            access,
        })
    }

    /// Applies a reloaded configuration to new requests.
    pub fn reconfigure(&self, rules: RulesConfig, limits: &LimitsConfig) {
        self.rules.set_config(rules);
        self.pull.limits().set_config(limits);
    }

    /// Registers the handlers for requests from other nodes.
    pub fn mount(&self, router: Router) -> Router {
        let router = self.warm.mount(self.pull_log.mount(router));
        self.audit.mount(self.push.mount(self.pull.mount(self.agents.mount(self.rollouts.mount(router)))))
    }
}
