package admission

import (
	"runtime"
	"time"

	"github.com/coordd/coordd/leases"
)

// This file has the package's tuning constants. A name that ends in "Part" is a divisor.

// Connections (gate.go).
const (
	// MaxConnections is what the rules' quotas divide, unless memory or open files allow fewer.
	MaxConnections = 65536
	// MinConnections leaves room for the members and a few clients, however low those limits are.
	MinConnections = 64
	// ConnectionMemory is about the size in bytes of a connection's buffers.
	ConnectionMemory = 128 << 10
	// MaxUnauthenticated has room for the handshakes of thousands of clients that reconnect at once.
	MaxUnauthenticated = 8192

	evictedPart = 16 // of the limit is closed at once, to amortize sorting
	ticketPart  = 4  // of the limit is closed last for each rule's tickets, like its default quota
	// silentAfter is how soon a real client sends its first message.
	silentAfter = 250 * time.Millisecond

	reconnectCost  = 10 * time.Millisecond // per connection, at a rate that leaves CPU for renewals
	freeReconnects = 100                   // cause no noticeable delay, and include the members' own
)

// Fair queues (fair_queue.go). A quantum is the time that a source may use in one round. A source gets
// at most one turn per round, so shorter turns get less than an equal share. Longer ones cost a handover
// for each skipped round.
const (
	quantum      = time.Millisecond // about one key exchange
	shortQuantum = quantum / 10     // about one token
	queueBuckets = 1024             // so that a source rarely pays for the turn of another
)

// queueSlots leaves half of the CPUs for heartbeats and renewals.
func queueSlots() int64 { return int64(max(1, runtime.GOMAXPROCS(0)/2)) }

// Handshakes (handshake.go).
const (
	// QueuedInterval is how often a server repeats that a handshake is queued, so that the client keeps waiting.
	QueuedInterval = 2 * time.Second
	// firstQueuedAlert spares short waits the alert. A client dials again after 250 ms without one.
	firstQueuedAlert = 20 * time.Millisecond
	// maxQueuedAlerts is below the 16 records that crypto/tls ignores.
	maxQueuedAlerts = 8
	// maxNewWait limits the wait of a handshake with NoTicket, because a queued connection costs CPU too.
	maxNewWait = time.Second
	// maxHandshakeRead limits what crypto/tls reads ahead. Such data needs no turn after the handshake.
	maxHandshakeRead = 2 << 10
	// maxRetryRequest is longer than a HelloRetryRequest, and shorter than a ServerHello with its messages.
	maxRetryRequest = 128
)

// Reads (throttle.go).
const (
	// maxTurn is about the time to parse a TLS record that is full of HTTP/2 requests.
	maxTurn = 10 * time.Millisecond
	// freeReads are enough for a first message. They cost no more than accepting the connection.
	freeReads = 4
	// freeHTTPReads follow a handshake, because net/http shows the certificate only with a request.
	freeHTTPReads = 2
	// freeBytes per rule and second are enough for the renewals of thousands of HTTP clients with tokens.
	freeBytes = 1 << 20
	// smallRead is enough for one renewal with a token.
	smallRead = 2 << 10
)

// CPU for new connections (cpu_budget.go).
const (
	// busyLevel is the fraction of its CPUs beyond which a process delays new connections. The rest is
	// for a failover.
	busyLevel = 0.6
	// These fractions then remain for key exchanges, and for each later step. The first is smaller, so
	// that started connections finish before more start.
	busyHelloShare, busyShare = 1. / 32, 1. / 8
	// cpuWindow limits the time for which a process can save or owe CPU, and so the pause after one turn.
	cpuWindow = 500 * time.Millisecond
)

// The CPU estimate (cpu_monitor.go).
const (
	// A process is starved if, on average, one of its threads waits for a CPU, and they wait starvedRatio times as
	// long as they run. A few busy programs of equal priority cause less.
	starvedRatio = 8
	// With saturatedThreads waiting, a starved process uses all that it can get. With fewer, it uses that much less.
	// The number is measured, and includes threads of the runtime.
	saturatedThreads = 3
	// starvedValue discounts the CPU of a starved process, because each step of a failover also waits for its turn.
	starvedValue = 0.5
	// minCPUEstimate is about twice what an idle member needs.
	minCPUEstimate = 0.05
	// A shortage counts if all but maxOutliers of the last cpuSamples show it, so that a burst does not.
	cpuSamples, maxOutliers = 10, 2
	sampleInterval          = time.Second
	// Each starved sample halves the threshold for some later ones, because shedding load shortens the wait.
	relaxedPerSample, maxRelaxed = 2, 3 * cpuSamples
)

// The client limit (capacity.go, clients.go).
const (
	// ClientsPerCPU can reconnect to one member within the default TTL after the loss of a site.
	ClientsPerCPU = 2000
	// Below smallCPUs, a takeover uses much of a TTL even without clients. So the capacity falls faster
	// than the CPU, down to minClients.
	smallCPUs, minClients = 0.25, 20
	// fullPeriod is how long the cluster counts as full after it last was. In a failover, the count drops
	// until the holders have reconnected, and new clients must not take their places.
	fullPeriod = 15 * time.Second
	// A rule may always have one in reservedPart of the limit on each member, so that others cannot lock it out.
	// That also lets a follower with a lower limit send clients on to the leader.
	reservedPart = 32
	// idleTimeout keeps the place of a session without a lease until its first or next acquire.
	idleTimeout = 3 * time.Second
	// holderIdleTimeout exceeds the longest time between renewals.
	holderIdleTimeout = leases.MaxTTL / 3
)

// Draining (drain.go).
const (
	// drainInterval is the time per client. It exceeds reconnectCost, because a planned stop is in no hurry, and
	// handshakes that arrive faster than a slow host completes them starve the renewals.
	drainInterval = 25 * time.Millisecond
	// drainCallTimeout limits the wait for a connection's calls, because a watch or an acquire may never end.
	drainCallTimeout = time.Second
	// drainPoll is enough to write a response.
	drainPoll = 20 * time.Millisecond
)

// Sessions that open during a failover (open_queue.go).
const (
	// A member turns away one reconnecting client per redirectInterval, after a burst of 40. Each costs
	// handshakes at other members.
	redirectInterval = 100 * time.Millisecond
	redirectBurst    = 40 * redirectInterval

	openRetryDelay = 50 * time.Millisecond // can be short, because one session retries for all
	openTryTimeout = time.Second           // the leader may be frozen
	openTurns      = 64                    // so that a domain without a delegate holds up few others
	// maxHold ends the wait of a unary call before its client gives up the connection.
	maxHold = 4 * time.Second
)

// Calls in progress (calls.go).
const (
	// A rule gets its percent of these, so that its calls cannot starve Raft and the arbiter's calls.
	maxReleases, maxRequests, maxRenewedLeases = 4096, 1024, 16384
	// minRenewedLeases fits the largest batch.
	minRenewedLeases = 1024
	// UnaryPlaces is how many renewed leases cost as much as one request outside a session.
	UnaryPlaces = 8
	// placeTimeout is the longest that a call counts, so that a slow arbiter cannot starve a rule.
	placeTimeout = 250 * time.Millisecond
	// OwnCalls is how many calls of each quotas.CallKind a connection may run regardless of its rule, so
	// that the rule's other clients cannot block a holder.
	OwnCalls = 8
	// minSharedCalls lets one connection use all of its streams.
	minSharedCalls = 1024
	// OverQuotaLifetime limits a session beyond its rule's quota. A client waits up to 2 s for it to open,
	// and 3 s for a renewal through a slow arbiter.
	OverQuotaLifetime = 5 * time.Second
)

// Rejections (pacing.go). A rejection takes places of its rule for placeTimeout, which limits their rate.
const (
	// maxRejections is the number of places. It is the same for all rules, because a lower rate would hold
	// up the renewals that follow rejections in a session.
	maxRejections = 8192
	// UnaryRejection is how many rejections in a session cost as much as one outside.
	UnaryRejection = 16
	// RejectionBytes of an error's text cost as much as a further rejection.
	RejectionBytes = 256
	// RejectionBatch is how many rejections a session pays for at once, so that one with few never waits.
	RejectionBatch = 128
	// A paused session buffers a whole stream window, so only a part of the sessions may pause.
	pausedPart, minPaused = 256, 64

	// Beyond maxFailures per rule and second, the rate of unary rejections, connections with many wait.
	maxFailures = 2048
	// ownFailures are forgiven to each connection every second, so that an ordinary client never waits.
	ownFailures        = 32
	maxCarriedFailures = 1024        // one for each stream of a connection
	maxReaderPause     = time.Second // renewals may follow the delayed call
)

// Memory (memory.go).
const (
	// Traffic counts above countQuarters of the limit, so that the cause is known at closeQuarters.
	countQuarters, closeQuarters = 2, 3
	// memoryCheckEvery is in bytes received on all connections. Reading the heap's size is not free.
	memoryCheckEvery = 256 << 10

	heapSlackPart = 32       // of the limit may arrive between closings, because the heap's size lags
	heavyRulePart = 16       // a rule that has sent less of the limit is not the cause
	lightConn     = 32 << 10 // a connection that has received less holds little, so it stays open

	// A rule's large responses may add up to the limit once per responsePeriod, so that collections keep up.
	largeResponse  = 64 << 10
	responsePeriod = 8 * time.Second
	// CallMemory is about the size in bytes of a call's stream and goroutine. A few bytes can start one.
	CallMemory = 16 << 10
)
