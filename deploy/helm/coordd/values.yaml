# Install one release in each cloud; see docs/guides/kubernetes.md.

# Required: the coordd image, with a tag or digest.
image: ""
imagePullSecrets: []

# Required: this cloud's name, different in each release. Members are named RELEASE-SITE-ORDINAL.
site: ""
replicas: 2

# Required: a DNS domain that both clouds can resolve. Each member advertises MEMBER.DOMAIN.
domain: ""

# The table, region and name must be the same in all releases.
arbiter:
  table: "" # required
  region: "" # required
  name: coordd
  # Required: the IAM role that members assume with their service account token.
  roleArn: ""

serviceAccount: coordd

ports:
  grpc: 7420
  metrics: 7423

# Each member has a Service at which the other cloud reaches it.
memberService:
  type: LoadBalancer
  annotations: {}

tls:
  # The cert-manager issuer. It must sign with the same CA in both clouds. With an empty name, create
  # the Secrets RELEASE-member-tls and RELEASE-job-tls yourself, with tls.crt, tls.key and ca.crt.
  issuerRef: {name: coordd-ca, kind: Issuer}

networkPolicy:
  enabled: true
  # Required if enabled: the node, pod and load balancer networks of both clouds.
  cidrs: []
  # NetworkPolicy peers that may reach the gRPC port, besides cidrs and this release's pods.
  clients: []
  # NetworkPolicy peers that may reach the metrics port.
  monitoring:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}

serviceMonitor:
  enabled: false
  labels: {}

storage:
  size: 10Gi
  className: "" # empty selects the default class

resources:
  requests: {cpu: 250m, memory: 256Mi}
nodeSelector: {}
tolerations: []

# More flags for coordd serve, such as --max-ttl=1m, and more environment variables.
extraArgs: []
extraEnv: []

# An example CronJob. Give it the same lease and schedule in both clouds, and one of them runs it.
job:
  enabled: false
  schedule: "0 * * * *" # UTC
  lease: example
  # The lease is held this long, so that the slower cloud does not repeat a short job. Keep it above
  # the delay between the two pods' starts, and below the schedule's interval.
  atLeast: 5m
  # The image needs neither coordd nor a shell. Empty selects the coordd image.
  image: ""
  command: [/coordd, version]
  env: []
  resources: {}
  serviceAccount: coordd-job
  serviceAccountAnnotations: {}
  # On AKS, the client ID of the job's workload identity.
  azureClientId: ""
