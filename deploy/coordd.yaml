# One member of a cluster of three, for `coordd serve --config coordd.yaml`. The
# keys are the names of its flags. A flag on the command line and an environment
# variable (COORDD_NAME) come before what is here; a key that is not known is
# refused. `coordd serve --config coordd.yaml --check` says whether all is right.
#
# name, data, listen, cert and key are this member's own; all else is the same on
# each. What is commented out shows the default, or an example where there is none.

# Unlike all other members' names: letters, digits, - and _.
name: n1

# Folder for the member's log, made if it is missing. Never put older contents back
# into it: a member that has lost its data joins anew with an empty folder.
data-dir: /var/lib/coordd

# Where clients and members reach it. The next port, on loopback, is for HTTP.
listen: 10.0.0.1:7420

# All members; its own address may be among them.
join:
  - 10.0.0.1:7420
  - 10.0.0.2:7420
  - 10.0.0.3:7420

# Found a cluster if there is none yet. It may stay when there is one.
bootstrap: true

# Mutual TLS, see docs/guides/tls.md. It does not cover the port for HTTP.
cert: /etc/coordd/node.pem
key: /etc/coordd/node.key
ca: /etc/coordd/ca.pem

# Where it runs, for people.
#site: aws

# The address that the others are told, where it is not the one of listen, such as
# with listen: 0.0.0.0:7420.
#advertise: 10.0.0.1:7420

# Address for HTTP, or off. It asks nobody who they are.
#http: 127.0.0.1:7421

# Let gRPC clients such as grpcurl ask which calls there are.
#reflection: false

# Plaintext, and HTTP, beyond loopback: anybody who reaches the port can take every
# lease.
#insecure: false

# Let coordd drill run --cluster cut this member off, and restart it: for staging clusters
# alone. Beyond loopback it needs TLS.
#enable-drills: false

# IP address and port, UDP and TCP, for hints among the members by gossip, the one that
# the others are told, and the file of its keys, one a line in base64, with mode 0600.
# With members in more than one site gossip-wan is true on all of them.
#gossip: 10.0.0.1:7422
#gossip-advertise: 10.0.0.1:7422
#gossip-keyring: /etc/coordd/gossip.keys
#gossip-wan: false

# How long without a leader until an election, from 100ms to 10s; the same on all
# members. The TTL of a lease should be at least 8 times as long.
#election-timeout: 1s

# Epoch of a cluster founded anew: greater than any of an earlier one's, so that
# its tokens are.
#first-epoch: 1

# With an arbiter, dynamodb, the members find each other by the registers in one table,
# and these take over when a majority is lost. Then bootstrap, join and first-epoch are
# to go, and data may (join is for a cluster that is to adopt the arbiter). The table is made by coordd arbiter create-table; several clusters
# may share it, each under a name of its own.
#arbiter: none
#arbiter-table: coordd
#arbiter-name: coordd
#arbiter-region: eu-central-1
#arbiter-endpoint: https://dynamodb.eu-central-1.amazonaws.com
#arbiter-profile: coordd

# How long a leader that reaches nobody may go on, from 1s to 1m: most of what a
# takeover takes. It is fixed at the cluster's birth, as the next three are.
#authority-lease: 10s

# How many registers the leases are shared out among, and how many bytes each takes.
#shards: 256
#shard-bytes: 65536

# For how long at least nothing is granted anew after a takeover; it is the longest TTL
# that was granted, where that is longer.
#min-grace-period: 30s

# How long nobody leads, after a takeover, until the members that are left form another
# group.
#rebootstrap-after: 30s

# Keep the log in memory, which needs an arbiter and no data.
#memory: false

# Socket for operators, where it is not admin.sock in the data folder.
#admin-socket: /run/coordd/admin.sock

# Bounds: claims dealt with at a time, claims that wait, and those for one name.
#max-inflight-acquires: 16384
#max-waiters: 100000
#max-waiters-per-name: 1000

# Bounds of what a worker saves under a lease: one value (at most 1048576), all of a
# lease, all of them, and how many versions of one may be in conflict (at most 64).
#checkpoint-value-bytes: 1048576
#checkpoint-lease-bytes: 16777216
#checkpoint-total-bytes: 1073741824
#checkpoint-siblings: 16

# How much is kept of one topic: what exceeds one of the three goes, the oldest first. Of
# the journal no less is kept than what is shown. Then how many topics there may be, and their messages' bytes.
#topic-messages: 10000
#topic-bytes: 16777216
#topic-age: 24h
#max-topics: 1024
#topic-total-bytes: 536870912

# text or json; debug, info, warn or error. The log goes to stderr.
#log-format: text
#log-level: info
