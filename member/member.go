package member

import (
	"context"
	"errors"
	"net/http"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/memberconfig"
	"github.com/coordd/coordd/node"
)

// closeTimeout limits Close if its context has no deadline.
const closeTimeout = 20 * time.Second

// Member is a running node with its client and its stores. It is safe for concurrent use.
type Member struct {
	node     *node.Node
	client   *client.Client
	settings *memberconfig.Settings // owns the stores

	stopReloading context.CancelFunc
	reloading     sync.WaitGroup

	closing  sync.Once
	closeErr error
}

// Open starts a member. It reads a member's file, or the one in COORDD_CONFIG if file is empty. With WithStores,
// it needs none. Variables such as COORDD_SITE override the file, and opts override both.
//
// Open returns once the member listens, and ctx applies only until then. The member joins its cluster in the
// background; Node().WaitReady waits for that. The caller must call Close.
//
// Unlike coordd serve, Open leaves the process's signals and limits alone, and opens an HTTP port only if the
// key http or metrics is set.
//
// If a setting or a file is unusable, the error matches leases.ErrInvalid and names the key.
func Open(ctx context.Context, file string, opts ...Option) (*Member, error) {
	var o options
	for _, opt := range opts {
		opt(&o)
	}

	settings, err := o.read(file)
	if err != nil {
		return nil, err
	}

	m := &Member{settings: settings}
	if err := m.start(ctx, o); err != nil {
		settings.Close()
		return nil, err
	}

	return m, nil
}

func (m *Member) start(ctx context.Context, o options) error {
	config, err := m.settings.Load(ctx, o.log)
	if err != nil {
		return err
	}

	// The heap is mostly the application's, so disconnecting clients would not shrink it.
	config.MemoryLimit = 0

	config.Metrics = o.metrics
	if config.Metrics == nil {
		config.Metrics = prometheus.NewRegistry()
	}

	if err := memberconfig.Validate(&config, flagset.Keys); err != nil {
		return err
	}

	memberconfig.WarnInsecure(config, flagset.Keys)

	if m.node, err = node.New(config); err != nil {
		return err
	}

	if err := m.node.Start(ctx); err != nil {
		return memberconfig.Explain(err, flagset.Keys)
	}

	clientOptions := append([]client.Option{client.WithLogger(o.log)}, o.client...)
	m.client = client.New(m.node, clientOptions...)

	ctx, m.stopReloading = context.WithCancel(context.WithoutCancel(ctx))
	if config.Policy != nil {
		m.reloading.Go(func() { memberconfig.ReloadPolicy(ctx, nil, config) })
	}

	return nil
}

// Client returns the member's in-process client. It has the member's site and logger, and may use
// any name, whatever the cluster's access policy says. Close closes it.
func (m *Member) Client() *client.Client { return m.client }

// Node returns the member's node, which reports readiness, status and fatal errors. Close closes it.
func (m *Member) Node() *node.Node { return m.node }

// Handler returns the read-only handler for the health checks, the metrics and the status page. It checks no
// credentials. See [node.Node.Handler].
func (m *Member) Handler() http.Handler { return m.node.Handler() }

// Close releases the client's leases, closes the node and then the stores. An ephemeral member leaves its cluster.
// Close interrupts a run of [client.Client.Cron], so wait for that call to return first.
//
// It waits until ctx ends, or for 20 s plus the node's CloseDelay if ctx has no deadline. The client
// gets at most half of that time, and the stores up to a second more. Do not pass a context that a
// signal has already canceled: the member would then stop as in a crash, without releasing its leases
// or moving the leadership. Later calls wait for the first and return its result.
func (m *Member) Close(ctx context.Context) error {
	m.closing.Do(func() { m.closeErr = m.close(ctx) })

	return m.closeErr
}

func (m *Member) close(ctx context.Context) error {
	timeout := closeTimeout + m.node.CloseDelay()
	if deadline, ok := ctx.Deadline(); ok {
		timeout = time.Until(deadline)
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	// Work that ignores its context must not use up the time for the handover.
	half, cancelHalf := context.WithTimeout(ctx, timeout/2)
	defer cancelHalf()

	clientErr := m.client.Close(half)
	nodeErr := m.node.Close(ctx)

	m.stopReloading()
	m.reloading.Wait()
	m.settings.Close()

	return errors.Join(clientErr, nodeErr)
}
