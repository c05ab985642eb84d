# docs/kubernetes.md has the procedures, and values.schema.json checks these values.

image:
  # Required. Build deploy/container/Dockerfile, and push it to a registry other than this cluster.
  repository: ""
  # Default: the chart's appVersion. A digest ("sha256:…") overrides the tag.
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The number of nodes. Three survive the loss of one. An upgrade to fewer nodes first moves the others' blobs.
replicas: 3

# Each node's volume. An upgrade alone cannot change these values: see docs/kubernetes.md#enlarge-the-volumes.
persistence:
  size: 50Gi
  # Default: the cluster's default class. It should be an SSD, and must not be NFS.
  storageClass: ""

# A bucket that holds the pushed blobs, so that the volumes need only cache them. Default: none.
bucket:
  # s3://BUCKET/PATH, az://CONTAINER/PATH or gs://BUCKET/PATH.
  url: ""
  # The server's URL, if it is not the cloud's own.
  endpoint: ""
  region: ""
  # A Secret whose key `credentials` holds the bucket's credentials file. Default: the service account's identity.
  credentialsSecret: ""

# Backups that the cluster makes by itself. Default: none.
backup:
  # A bucket's URL.
  to: ""
  everySeconds: 3600
  keep: 48
  # Required for backups and restores: a Secret of yours with the key `passphrase`. Keep a copy outside Kubernetes.
  passphraseSecret: ""
  # These three also serve a restore. Default: those of `bucket`.
  endpoint: ""
  region: ""
  credentialsSecret: ""

restore:
  # The backups' URL. If all volumes are empty, the cluster starts from a backup there; otherwise this does nothing.
  # It may stay set: a pod that loses its volume later joins the running cluster. Blobs in bucket.url stay there, and
  # all others must fit on the first pod's volume.
  from: ""
  # The backup's name, as `flotilla backup verify` lists it. Default: the newest.
  at: ""

# The nodes' service account. Default: the namespace's.
# The nodes and the restore get its cloud identity, but the Jobs and the DaemonSet do not. For IRSA, annotate it. For
# EKS Pod Identity, associate the role with its name.
serviceAccount:
  create: false
  # Default with `create`: the name of the resources.
  name: ""
  # Such as eks.amazonaws.com/role-arn.
  annotations: {}

# A Secret with the keys `bootstrap-secret` and `credentials` (root's keys). Default: the chart generates one.
existingSecret: ""

tls:
  # internal: the chart generates a CA and a certificate.
  # secret: secretName holds tls.crt, tls.key and, for a private CA, ca.crt.
  # certManager: issuerRef issues the certificate. It must sign the Service's names, which no public CA does.
  #   It must also fill in ca.crt.
  # Nodes load a new certificate without a restart. The Jobs and the DaemonSet verify it, so set hooks.endpoint and
  # mirror.endpoint if it lacks the Service's name.
  mode: internal
  secretName: ""
  issuerRef: {}
  # For `internal`: the CAs that clients trust, each `ca` or `ca-SUFFIX`. The first signs. Missing ones are generated.
  # Each lasts ten years, and is in a Secret such as flotilla-ca. ca.crt in the Secret flotilla-tls holds them all.
  # Replace one as in docs/kubernetes.md#replace-the-ca, and not with `flotilla ca rotate --clients`.
  authorities: [ca]

# Further DNS names or IPv4 addresses of the Service. They go into the certificate and http.allowed_hosts.
hosts: []

# Cache rules by prefix. Set one to null to drop it. Besides `upstream`, a rule may have:
#   upstreamPrefix  replaces the rule's prefix in the name at the upstream
#   loginSecret     a Secret with the keys `username` and `password` for the upstream
#   mirror, anonymous, allowPush, offline, allow, deny, prefetch    as in `flotilla rule update --help`
rules:
  docker-hub: {upstream: registry-1.docker.io, mirror: true}
  ecr-public: {upstream: public.ecr.aws, mirror: true}
  ghcr: {upstream: ghcr.io, mirror: true}
  k8s: {upstream: registry.k8s.io, mirror: true}
  quay: {upstream: quay.io, mirror: true}

# Repository creation templates by prefix, with the properties of AWS::ECR::RepositoryCreationTemplate. For example:
#   team: {AppliedFor: [CREATE_ON_PUSH], ImageTagMutability: IMMUTABLE}
templates: {}

# Gates by scope, with the properties of Flotilla::Registry::Gate. A severity needs an image with Trivy. For example:
#   docker-hub/: {Severity: HIGH, IgnoreUnfixed: true}
#   team/: {Severity: NONE, Signers: [{ProfileName: release}]}
# A signer's profile must exist, or be in extraResources.
gates: {}

# Further CloudFormation resources for `flotilla apply`, by logical id. They appear in a Job, so put no secret here.
extraResources: {}

# Pulls without a login. They cover the names below the rules above, including the images that you push there. So a rule
# for ROOT opens every repository.
# To cover rules that you create by hand, list them and those above in config.access.anonymous.rules.
anonymousPull:
  enabled: true
  # Default: loopback and all private networks. Required with an Ingress, a NodePort or a LoadBalancer.
  networks: []

region:
  # Fixed once the nodes have joined, like dr.
  name: us-east-1
  dr: false
  # Peer addresses (host:port) in an existing cluster. This release then joins it, and applies no rules, templates
  # or gates. Its nodes are named REGION-POD. A load balancer in front of several pods does not work.
  join: []
  # A domain in which POD.DOMAIN resolves to each pod from all regions. Default: that of the headless Service.
  # Give the names a short TTL: until a replaced pod's record expires, changes that are sent to that pod fail.
  peerDomain: ""

# Any key of `flotilla config default`, such as {storage: {max_bytes: 40 GiB}}. It overrides what the chart sets, and
# goes into a ConfigMap: pass secrets through extraEnv or extraVolumes. A change restarts the pods, except in
# rules.allowed_upstreams, upstream.hosts, access.oidc, limits and backup. Those reach the running nodes in a minute or
# two, which --wait does not cover. An invalid value in them fails the upgrade: read the log of the Job flotilla-drain.
config: {}

service:
  type: ClusterIP
  port: 5000
  # The port for docker's registry-mirrors.
  mirrorPort: 5001
  annotations: {}
  # For a NodePort or LoadBalancer. Local keeps the clients' addresses.
  externalTrafficPolicy: Local
  # Default for these three: Kubernetes chooses.
  clusterIP: ""
  nodePort: 0
  mirrorNodePort: 0
  # The networks that a LoadBalancer admits. Default: all.
  loadBalancerSourceRanges: []

ingress:
  enabled: false
  className: ""
  host: ""
  # The Secret with the certificate for the host. Default: the controller's own.
  secretName: ""
  # The controller must speak HTTPS to the nodes, and must neither limit nor buffer uploads.
  annotations:
    nginx.ingress.kubernetes.io/backend-protocol: HTTPS
    nginx.ingress.kubernetes.io/proxy-body-size: "0"
    nginx.ingress.kubernetes.io/proxy-request-buffering: "off"

# Closes the peer port to all but the nodes, and limits no outgoing connection. Each list holds NetworkPolicy peers.
networkPolicy:
  enabled: false
  # Who may reach the registry. Default: everyone. Pulls and agents come from the machines' addresses, not from pods.
  clients: []
  # Who may read the metrics. Default: every pod.
  monitoring: []
  # The pods of other regions.
  peers: []

monitoring:
  # These two need the Prometheus Operator.
  serviceMonitor: false
  prometheusRule: false
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboard: false
  # The labels by which your Prometheus selects them.
  labels: {}
  # For the ServiceMonitor. The interval is like 30s. Default: that of Prometheus.
  interval: ""
  relabelings: []
  metricRelabelings: []

# A DaemonSet that makes containerd on every machine pull through the cache. It runs as root and writes to the machine.
# An upgrade starts a machine's new pod before it stops the old one, so each machine needs room for two.
mirror:
  enabled: false
  # The config_path of containerd's registry settings.
  hostsDir: /etc/containerd/certs.d
  # Default: every registry that has no folder of its own in hostsDir.
  registries: []
  # A URL that the machines can reach. Default: the Service, whose name is then added to their /etc/hosts.
  # Images can then also be named flotilla.flotilla.svc:5000/team/app. If that file is read-only, set a URL here, and
  # add its host to `hosts`.
  endpoint: ""
  # A Secret whose key `credentials` holds a robot's key. Default: anonymous pulls.
  # Machines with public addresses need either this or anonymousPull.networks.
  loginSecret: ""
  nodeSelector: {}
  tolerations: [{operator: Exists}]
  # Default: the nodes' priorityClassName.
  priorityClassName: ""
  # For all of its containers but the agent. Default: requests of 1m and 8Mi, and a limit of 128Mi.
  resources: {}

# Runs `flotilla agent` on every machine, so that machines take blobs from each other. Its pods replace the mirror's,
# use the machine's network, and follow the values of `mirror`, whether or not that is enabled.
# No NetworkPolicy covers them. The agent itself runs as user 10001, and finds its zone as the nodes do. In an upgrade,
# the new agent may log errors until the old one has stopped.
agent:
  enabled: false
  # The port on the machine's loopback address, for containerd and /metrics.
  port: 5000
  # The TCP port on the machine's address, which the other machines must be able to reach.
  peerPort: 5002
  # A folder on the machine. It stays when the release is uninstalled.
  cacheDir: /var/lib/flotilla-agent
  cacheSize: 10GiB
  # The most bytes per second that a machine sends to others, such as 50MiB. Default: no limit.
  uploadLimit: ""
  resources:
    requests: {cpu: 10m, memory: 64Mi}

# A CronJob that reports the images of all pods and workloads, so that retention spares them. See docs/in-use.md.
reporter:
  enabled: false
  # Required: the name under which this Kubernetes cluster appears. Each needs its own.
  cluster: ""
  # Required: a Secret whose key `credentials` holds the key of a user who may call flotilla:ReportImagesInUse.
  loginSecret: ""
  # The URL of a Flotilla that runs elsewhere. Default: the Service.
  endpoint: ""
  # A Secret whose key `ca.crt` holds the CA of that URL, unless it is a public one.
  caSecret: ""

# The Jobs that apply the rules, and that drain and remove nodes.
hooks:
  # A URL that the certificate covers. Default: the Service.
  endpoint: ""
  # How long each Job may run. Helm's --timeout applies too.
  timeoutSeconds: 3600

resources:
  requests: {cpu: 250m, memory: 512Mi}

# How long an updated pod must be ready before the next one stops. It should exceed the time for which DNS is cached.
minReadySeconds: 35

# Default: spread over zones and over machines where possible.
# From Kubernetes 1.35, a node takes its machine's zone, so that a blob's copies go to different zones.
topologySpreadConstraints: []
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
# Labels for all resources and pods. No selector uses them, so they can be changed.
commonLabels: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # Otherwise kubelet makes the node's keys readable by the group at each start, and the node refuses them.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

clusterDomain: cluster.local
# The name of the resources. Default: the release's name, followed by "-flotilla" unless it contains that word.
fullnameOverride: ""
