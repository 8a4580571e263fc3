# Sample configuration for one of three members. Validate it with:
#
#   coordd serve --config coordd.yaml --check
#
# Keys are flag names. Flags and environment variables override this file. Commented-out keys show
# the default, or an example if there is none. Only the name, site, addresses and paths should differ
# between members.

# Unique member name: letters, digits, - and _.
name: n1

# Directory for the log and checkpoints, created if missing. Never restore it from a backup: a
# member that lost its data rejoins with an empty directory.
data-dir: /var/lib/coordd

# Address for clients and members.
listen: 10.0.0.1:7420

# All members. The list may include this one.
join:
  - 10.0.0.1:7420
  - 10.0.0.2:7420
  - 10.0.0.3:7420

# Create the cluster if it does not exist. This can stay set afterwards.
bootstrap: true

# Mutual TLS; see docs/guides/tls.md.
cert: /etc/coordd/node.pem
key: /etc/coordd/node.key
ca: /etc/coordd/ca.pem

# OIDC issuers and access rules; see docs/guides/security.md. A member reloads the file when it changes.
#policy: /etc/coordd/policy.yaml

# The member's failure domain.
#site: aws

# Address announced to others. Set it if listen is a wildcard such as 0.0.0.0:7420.
#advertise: 10.0.0.1:7420

# Address of the JSON API and the status page, or off. The default is the port after listen's. With
# TLS it serves HTTPS, and without TLS it defaults to loopback.
#http: 10.0.0.1:7421

# Plaintext address that serves only /metrics and the health checks. It needs no insecure setting.
#metrics: 10.0.0.1:7423

# gRPC server reflection, for tools such as grpcurl.
#reflection: false

# Allow plaintext on non-loopback addresses. Anyone who can connect can then take any lease.
#insecure: false

# Let coordd drill partition and restart this member. For staging only. Non-loopback addresses need
# TLS.
#enable-drills: false

# Optional gossip over UDP and TCP. The keyring has mode 0600 and one base64 key per line. Set
# gossip-wan on all members if they span sites.
#gossip: 10.0.0.1:7422
#gossip-advertise: 10.0.0.1:7422
#gossip-keyring: /etc/coordd/gossip.keys
#gossip-wan: false

# Raft election timeout, from 100ms to 10s. Lease TTLs should be at least 8 times as long.
# Below 1s, it also shortens the polling intervals and timeouts for the arbiter.
#election-timeout: 1s

# Initial epoch. If this cluster replaces another, set it higher than the old epoch so that tokens
# keep increasing.
#first-epoch: 1

# If this member was removed, set its data aside, so that the next start joins as a new one.
#rejoin: false

# With an arbiter, the cluster keeps serving after a loss of quorum; see docs/guides/arbiter.md.
# Remove bootstrap and first-epoch, and keep join only until a running cluster has adopted the
# arbiter. data-dir becomes optional. To survive the loss of any one provider, list three stores:
#
#   arbiter:
#     - dynamodb://coordd?region=eu-central-1&site=aws
#     - azblob://ACCOUNT/coordd?site=azure
#     - postgres://coordd@HOST/coordd?sslmode=verify-full&password_file=/etc/coordd/postgres.password&site=third
#
#arbiter: dynamodb://coordd?region=eu-central-1&site=aws
#run-retention: 2160h

# Required with arbiter: the ID that coordd arbiter init printed. Run that once, with the same URLs.
#arbiter-id: 9c1f4e7a2b6d48d0a3e5c7f19b2d4e60

# Time without a leader in fallback mode before the remaining members form a new Raft group.
#rebootstrap-after: 30s

# Keep the log in memory. This needs an arbiter and no data-dir.
#memory: false

# Members come and go, like the replicas of a Deployment. This needs an arbiter, and excludes data-dir,
# join and bootstrap. Set it on all members.
#ephemeral: false

# Socket for admin commands. The default is admin.sock in data-dir.
#admin-socket: /run/coordd/admin.sock

# The longest TTL to grant. Use the same value on all members.
#max-ttl: 5m0s

# Delegation: how many domains this member takes, and the longest TTL of a name such as @jobs/42. A
# crashed member blocks its domains for about 7s longer than that TTL. Ephemeral members default to 5s.
#max-domains: 64
#max-delegated-ttl: 20s

# Domains that are pinned to a site. Use the same list on all members. YAML needs the quotes.
#domain-site: ["@jobs=aws", "@mail=azure"]

# Limits on acquires: in progress, queued, and queued for one lease.
#max-inflight-acquires: 16384
#max-waiters: 100000
#max-waiters-per-name: 1000

# TLS clients in the cluster at which new ones are refused. 0 selects 2000 per CPU.
#max-clients: 0

# Checkpoint limits: one value (at most 1048576), one lease, all leases, and conflicting versions
# (at most 64). A memory limit lowers the default sizes here and for topics.
#checkpoint-value-bytes: 1048576
#checkpoint-lease-bytes: 16777216
#checkpoint-total-bytes: 1073741824
#checkpoint-siblings: 16

# Topic limits. The first three set each topic's retention; the journal keeps at least the defaults.
#topic-messages: 10000
#topic-bytes: 16777216
#topic-age: 24h
#max-topics: 1024
#topic-total-bytes: 536870912

# Log format (text or json) and level (debug, info, warn or error). The log goes to stderr.
#log-format: text
#log-level: info
