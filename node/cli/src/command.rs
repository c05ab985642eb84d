use clap::Subcommand;

use crate::{
    access::{
        credential_provider::CredentialProviderOptions, env::EnvCommand, key::KeyCommand, policy::PolicyCommand,
        role::RoleCommand, secret::SecretCommand, sign_on::LoginOptions, user::UserCommand,
    },
    admin::AdminOptions,
    apply::ApplyOptions,
    cluster::{
        audit::AuditOptions, authority::CaCommand, doctor::DoctorOptions, node::NodeCommand, scrub::ScrubOptions,
        status::StatusOptions, token::TokenCommand, upgrade::UpgradeCommand,
    },
    dr::DrCommand,
    image::{ImageCommand, PullsOptions},
    in_use::InUseCommand,
    mirror::MirrorCommand,
    registry::{
        cache::CacheCommand, events::EventsCommand, explain::ExplainCommand, lifecycle::LifecycleCommand,
        quota::QuotaCommand, replication::ReplicationCommand, repository::RepositoryCommand, rule::RuleCommand,
        template::TemplateCommand,
    },
    rewrite::RewriteOptions,
};

/// The commands that act as a client of a node.
#[derive(Subcommand, Clone, Debug)]
pub enum ClientCommand {
    /// Cache rules: which names are fetched from which upstream
    #[command(subcommand)]
    Rule(RuleCommand),

    /// Credentials of upstream registries, stored encrypted
    #[command(subcommand)]
    Secret(SecretCommand),

    /// Repository creation templates: settings of new repositories
    #[command(subcommand)]
    Template(TemplateCommand),

    /// Repositories
    #[command(subcommand)]
    Repository(RepositoryCommand),

    /// Images
    #[command(subcommand)]
    Image(ImageCommand),

    /// Cached blobs: show disk usage, evict, fetch images before a rollout
    #[command(subcommand)]
    Cache(CacheCommand),

    /// Rollouts: watch images spread over nodes and agents
    #[command(subcommand)]
    Rollout(crate::registry::rollout::RolloutCommand),

    /// Lifecycle policies: set, show, preview and apply them
    #[command(subcommand)]
    Lifecycle(LifecycleCommand),

    /// Images that Kubernetes clusters run, which retention spares
    #[command(subcommand)]
    InUse(InUseCommand),

    /// Gates: refuse pulls of vulnerable or unsigned images
    #[command(subcommand)]
    Gate(crate::registry::gate::GateCommand),

    /// Limits of the registry
    #[command(subcommand)]
    Quota(QuotaCommand),

    /// Signing profiles: list them, or export a public key
    #[command(subcommand)]
    Signing(crate::registry::signing::SigningCommand),

    /// Other registries to which replication rules send images
    #[command(subcommand)]
    Remote(crate::registry::remote::RemoteCommand),

    /// Replication to regions and remotes: show pending images, or copy existing images after adding a rule
    #[command(subcommand)]
    Replication(ReplicationCommand),

    /// Copy another registry into this one, once or at an interval
    Migrate(crate::registry::migration::MigrateOptions),

    /// Migrations that `flotilla migrate` has started: list, follow or stop them
    #[command(subcommand)]
    Migration(crate::registry::migration::MigrationCommand),

    /// Teams: give a prefix its readers, writers, creation template, quota and CI robot in one step
    #[command(subcommand)]
    Team(crate::access::team::TeamCommand),

    /// Users: people and machines with policies and keys
    #[command(subcommand)]
    User(UserCommand),

    /// Roles that users, machines and CI jobs can assume temporarily
    #[command(subcommand)]
    Role(RoleCommand),

    /// Configure the cluster from CloudFormation templates, such as those of `cdk synth`
    #[command(after_long_help = "Examples:\n  \
        flotilla apply -f cache.yaml --dry-run              # what would it do?\n  \
        flotilla apply -f cache.yaml --parameter Team=infra\n  \
        npx cdk synth --quiet && flotilla apply -f cdk.out  # instead of `cdk deploy`, which needs AWS\n  \
        flotilla apply -f cache.yaml --prune                # also delete what the template no longer contains\n  \
        flotilla apply -f cache.yaml --drift --exit-code    # did somebody change it by hand?")]
    Apply(ApplyOptions),

    /// Rewrite the image references in deployment files so that they pull through the cache
    #[command(
        after_long_help = "Kubernetes manifests of all kinds, Helm values, compose files and Dockerfiles. Only the \
            references change; everything else stays as it is, byte for byte.\n\nExamples:\n  \
        flotilla rewrite k8s/ --diff                        # what would change?\n  \
        flotilla rewrite k8s/ values.yaml compose.yaml\n  \
        flotilla rewrite k8s/ --check                       # for CI: list what bypasses the cache, and exit with 1\n  \
        helm template . | flotilla rewrite - | kubectl apply -f -\n  \
        flotilla rewrite k8s/ --reverse                     # back to the upstream registries"
    )]
    Rewrite(RewriteOptions),

    /// Robots: identities that may only pull, or pull and push
    #[command(subcommand)]
    Robot(crate::access::robot::RobotCommand),

    /// Access keys of users, robots and other accounts
    #[command(subcommand)]
    Key(KeyCommand),

    /// Permissions: try out what the policies allow
    #[command(subcommand)]
    Policy(PolicyCommand),

    /// Configure a container engine on this machine to pull through the nodes, without changing image names
    #[command(subcommand)]
    Mirror(MirrorCommand),

    /// Walk through a pull step by step and say where it would fail; changes nothing
    Explain(ExplainCommand),

    /// Print a link that signs a browser in to the web console, once
    Console,

    /// Sign in with single sign-on, for this program, aws and docker
    Login(LoginOptions),

    /// Delete the session that `flotilla login` stored
    Logout,

    /// Print a password for `docker login`
    #[command(
        after_help = "Example:\n  flotilla login-password | docker login --username AWS --password-stdin 127.0.0.1:5000"
    )]
    LoginPassword,

    /// Act as a credential helper that gives kubelet or docker a login on demand
    #[command(after_long_help = "kubelet: an entry of its CredentialProviderConfig with `name: flotilla`, \
        `args: [credential-provider]` and apiVersion credentialprovider.kubelet.k8s.io/v1. With tokenAttributes there, \
        each pod signs in with its service account, and the machine needs no keys.\n\
        docker: a link to this program named docker-credential-flotilla on the PATH, and in ~/.docker/config.json \
        {\"credHelpers\": {\"HOST:PORT\": \"flotilla\"}}.")]
    CredentialProvider(CredentialProviderOptions),

    /// Run a command as root, without keys, through the socket of a node on this machine
    #[command(after_long_help = "Example:\n  flotilla admin --data /var/lib/flotilla key list\n\n\
        Policies do not apply: anybody who may open the node's folder may do everything.\n\n\
        The socket gives no registry login, so `image export`, `image import`, `login-password` and \
        `credential-provider` need a key. `ready` exits with 3 until the node has joined a cluster. A session from \
        `console` depends on an enabled key of root.")]
    Admin(AdminOptions),

    /// Show the node and its cluster: readiness, nodes, storage, upstreams
    ///
    /// A node that is silent for a second is `not heard`, and an isolated node warns of stale data. With --json,
    /// `attention` has all warnings with their topics. `warnings` leaves out the topics of --ignore, so a script can
    /// wait until it is empty.
    Status(StatusOptions),

    /// Check that a node is ready to serve, for health checks; needs no keys
    #[command(
        after_long_help = "Exits with 0 if the node is ready, with 1 and the reason if it is not, and with 3 if \
        no node answers within two seconds.\n\nExamples:\n  \
        flotilla ready --endpoint http://127.0.0.1:9100\n  \
        flotilla admin --data /var/lib/flotilla ready    # whatever the node's ports and certificates are"
    )]
    Ready,

    /// The nodes of the cluster: list, maintenance, drain, delete, approve
    #[command(subcommand)]
    Node(NodeCommand),

    /// Have every node read all its blobs now, and repair the damaged ones
    #[command(
        after_long_help = "Nodes also do this by themselves, once a week and more slowly. `flotilla status` shows the \
        progress and what was found.\n\nExample:\n  \
        flotilla scrub --wait    # exits with 1 if a blob could not be repaired, or a node did not take part"
    )]
    Scrub(ScrubOptions),

    /// Join tokens for new nodes
    #[command(subcommand)]
    Token(TokenCommand),

    /// Show or raise the version (level) of the cluster's state format
    #[command(subcommand)]
    Upgrade(UpgradeCommand),

    /// Disaster recovery: show what each region has, and continue after most nodes are lost
    #[command(subcommand)]
    Dr(DrCommand),

    /// Events about images, and the webhooks that receive them
    #[command(subcommand)]
    Events(EventsCommand),

    /// Show the audit log of all nodes: changes and denied requests
    Audit(AuditOptions),

    /// Show who pulled which image, from where and when
    Pulls(PullsOptions),

    /// The certificate authorities for connections between nodes and from clients
    #[command(subcommand)]
    Ca(CaCommand),

    /// Check this machine (limits, disk, clock, network) and its node's certificates
    Doctor(DoctorOptions),

    /// Print the shell variables for using the node that `flotilla dev` runs
    Env(EnvCommand),
}
