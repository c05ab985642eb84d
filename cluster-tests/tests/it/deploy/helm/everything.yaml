# Values that turn on every optional resource of the chart.
image:
  repository: registry.example.com:5000/flotilla
  digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
imagePullSecrets: [{name: registry}]
replicas: 5
persistence: {size: 1Ti, storageClass: fast}
tls:
  mode: certManager
  issuerRef: {name: company, kind: ClusterIssuer}
hosts: [cache.example.com]
rules:
  docker-hub: {loginSecret: hub, anonymous: true, deny: ["evil/*"]}
  quay: null
templates:
  team: {AppliedFor: [CREATE_ON_PUSH]}
gates:
  docker-hub/: {Severity: HIGH, IgnoreUnfixed: true}
extraResources:
  App: {Type: "AWS::ECR::Repository", Properties: {RepositoryName: team/app}}
anonymousPull: {networks: [10.1.0.0/16]}
config:
  storage: {max_bytes: 900000000000}
service:
  type: LoadBalancer
  port: 443
  annotations: {example.com/internal: "true"}
  clusterIP: 10.96.0.50
  nodePort: 30500
  mirrorNodePort: 30501
  loadBalancerSourceRanges: [10.1.0.0/16]
ingress: {enabled: true, className: nginx, host: registry.example.com, secretName: public}
networkPolicy:
  enabled: true
  clients: [{ipBlock: {cidr: 10.1.0.0/16}}]
  monitoring: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
  peers: [{ipBlock: {cidr: 10.2.0.0/16}}]
monitoring:
  serviceMonitor: true
  prometheusRule: true
  dashboard: true
  labels: {release: prometheus}
  interval: 15s
  relabelings: [{targetLabel: site, replacement: one}]
  metricRelabelings: [{action: labeldrop, regex: pod}]
mirror:
  enabled: true
  registries: [docker.io]
  loginSecret: robot
  nodeSelector: {pool: workers}
  priorityClassName: system-node-critical
  resources: {limits: {memory: 64Mi}}
agent: {enabled: true, port: 5005, cacheDir: /mnt/fast/flotilla, cacheSize: 50GiB, uploadLimit: 50MiB}
reporter: {enabled: true, cluster: prod, loginSecret: reporter}
nodeSelector: {pool: storage}
tolerations: [{key: storage, operator: Exists}]
priorityClassName: important
podAnnotations: {example.com/note: "costs $5: \"cheap\""}
podLabels: {team: platform}
extraEnv: [{name: HTTPS_PROXY, valueFrom: {secretKeyRef: {name: proxy, key: url}}}]
extraVolumes: [{name: kms, secret: {secretName: kms}}]
extraVolumeMounts: [{name: kms, mountPath: /etc/flotilla/kms}]
commonLabels: {example.com/owner: platform, app.kubernetes.io/name: ignored}
serviceAccount: {create: true, annotations: {eks.amazonaws.com/role-arn: "arn:aws:iam::123456789012:role/flotilla"}}
bucket: {url: "s3://images/blobs", region: eu-west-1}
backup: {to: "s3://safe/backups", keep: 5, passphraseSecret: passphrase, credentialsSecret: safe}
restore: {from: "s3://safe/backups", at: 12345678}
