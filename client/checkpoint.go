package client

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// Checkpoint stores a job's progress so that the next lease holder can resume from it. It is one
// value, identified by the lease name and a key. Each Put replaces the previous value. Concurrent
// versions, such as one written across a partition, stay in View().Others until they are resolved.
// A Checkpoint is safe for concurrent use.
type Checkpoint struct {
	client  *Client
	backend checkpoints.Backend
	key     checkpoints.Key
	token   tokens.Token
	writer  checkpoints.Writer
	options checkpointOptions

	mu        sync.Mutex // guards the fields below; held during reads and writes
	view      checkpoints.View
	complete  bool   // whether the last read was complete
	data      []byte // from the winning version
	positions map[string]Position
}

// CheckpointOption configures a Checkpoint.
type CheckpointOption func(*checkpointOptions)

type checkpointOptions struct {
	key             string
	confirm         peers.Confirmation
	allowIncomplete bool
}

// DefaultCheckpoint is the default checkpoint key.
const DefaultCheckpoint = "checkpoint"

// WithKey selects one of several checkpoints of the same lease.
func WithKey(key string) CheckpointOption { return func(o *checkpointOptions) { o.key = key } }

// WithConfirmation sets which members must store a value before Put returns. The default is a
// member at another site, or any other member if there is only one site.
func WithConfirmation(c peers.Confirmation) CheckpointOption {
	return func(o *checkpointOptions) { o.confirm = c }
}

// WithAnyRead accepts an incomplete read if no complete read succeeds before the context ends. The
// result may miss confirmed writes; see Complete. Such a read uses up its context, so give Put a
// separate one.
func WithAnyRead() CheckpointOption { return func(o *checkpointOptions) { o.allowIncomplete = true } }

// Checkpoint opens and reads the checkpoint of a held lease. The read is complete: it reflects
// every confirmed write. See Checkpoint.Read for errors.
func (c *Client) Checkpoint(ctx context.Context, l *Lease, opts ...CheckpointOption) (*Checkpoint, error) {
	return c.CheckpointOf(ctx, l.Name(), l.Token(), opts...)
}

// CheckpointOf is like Checkpoint for a lease held by another process, such as this one's parent.
func (c *Client) CheckpointOf(ctx context.Context, lease string, token tokens.Token, opts ...CheckpointOption) (*Checkpoint, error) {
	k, err := c.checkpoint(checkpoints.Key{Lease: lease}, token, opts)
	if err != nil {
		return nil, err
	}
	return k, k.Read(ctx)
}

func (c *Client) checkpoint(key checkpoints.Key, token tokens.Token, opts []CheckpointOption) (*Checkpoint, error) {
	o := checkpointOptions{key: DefaultCheckpoint}
	for _, opt := range opts {
		opt(&o)
	}
	key.Name = o.key
	if err := checkpoints.ValidateKey(key); err != nil {
		return nil, err
	}
	b, err := c.Checkpoints()
	if err != nil {
		return nil, err
	}
	k := &Checkpoint{client: c, backend: b, key: key, token: token, options: o}
	rand.Read(k.writer[:])
	return k, nil
}

// Checkpoints returns the low-level checkpoint API, which can also list, watch and resolve
// siblings. It fails if the backend passed to New does not support checkpoints.
func (c *Client) Checkpoints() (checkpoints.Backend, error) {
	b, ok := c.reader.(interface {
		Checkpoints() checkpoints.Backend
	})
	if !ok {
		return nil, &leases.UnavailableError{Reason: "the client's backend does not support checkpoints"}
	}
	return b.Checkpoints(), nil
}

// Read reloads the checkpoint, retrying until the read is complete or ctx ends. The error then
// wraps ctx's cause and the last failure, such as checkpoints.ErrIncomplete with the missing
// members. Read also returns leases.ErrClosed, or leases.ErrInvalid if the stored positions are
// malformed.
func (k *Checkpoint) Read(ctx context.Context) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	var found checkpoints.ReadResult
	_, err := withRetry(ctx, k.client, fmt.Sprintf("read checkpoint %q of lease %q", k.key.Name, k.key.Lease), func(try context.Context) (struct{}, error) {
		f, err := k.backend.Get(try, k.key, checkpoints.ReadRequest{Complete: true, Seen: k.view.Context})
		if err != nil {
			return struct{}{}, err
		}
		found = f
		if !f.Complete {
			err = &checkpoints.IncompleteError{Missing: f.Missing}
		}
		return struct{}{}, err
	})
	if k.options.allowIncomplete && !isPermanent(err) && found.View.Key == k.key {
		err = nil
	}
	if err != nil {
		return err
	}
	n := k.view.N // sequence numbers are per token
	if w := found.View.Winner; w != nil && w.Value.Token == k.token {
		n = max(n, found.View.N)
	}
	k.view, k.complete = found.View, found.Complete
	k.view.N = n
	return k.decodeWinner()
}

// Complete reports whether the last read reflected every confirmed write. It can be false only with
// WithAnyRead.
func (k *Checkpoint) Complete() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.complete
}

// decodeWinner updates data and positions from the winning version. The caller must hold mu.
func (k *Checkpoint) decodeWinner() (err error) {
	k.data, k.positions = nil, nil
	if w := k.view.Winner; w != nil && !w.Value.Deleted {
		k.data, k.positions, err = SplitValue(w.Value.Data)
	}
	return err
}

// View returns the versions known after the last read or write. Decode their values with
// SplitValue.
func (k *Checkpoint) View() checkpoints.View {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.view
}

// Data returns the value last read or written, or nil if there is none.
func (k *Checkpoint) Data() []byte {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.data
}

// Put replaces the value last read or written with data, which can be up to 1 MiB. It retries
// across nodes until it gets a response or ctx ends. Retries are idempotent.
//
// Put returns checkpoints.ErrStale if the lease has a newer holder, peers.ErrUnconfirmed if the
// value was stored but not confirmed, leases.ErrInvalid or leases.ErrExhausted. If ctx ends, the
// error wraps its cause and the last failure, and the outcome is unknown. A rejection applies only
// to the last try: an earlier try whose response was lost may have been stored.
func (k *Checkpoint) Put(ctx context.Context, data []byte) error { return k.PutWith(ctx, data, nil) }

// Delete removes the checkpoint. It returns the same errors as Put.
func (k *Checkpoint) Delete(ctx context.Context) error {
	return k.put(ctx, checkpoints.Value{Deleted: true})
}

// Take resolves a conflict in favor of a sibling in View().Others. It writes that sibling's value,
// replacing both the sibling and the current value. It returns the same errors as Put.
func (k *Checkpoint) Take(ctx context.Context, version vclock.Dot) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	i := slices.IndexFunc(k.view.Others, func(o checkpoints.Version) bool { return o.Dot == version })
	if i < 0 {
		return &leases.InvalidError{Field: "version", Value: version.String(), Want: "one of the checkpoint's siblings"}
	}
	taken := k.view.Others[i].Value
	saved, err := k.save(ctx, checkpoints.Value{Deleted: taken.Deleted, Data: taken.Data}, k.view.Context.Union(vclock.Dots(version)))
	if saved {
		k.view.Others = slices.Delete(slices.Clone(k.view.Others), i, i+1)
	}
	return err
}

func (k *Checkpoint) put(ctx context.Context, value checkpoints.Value) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	_, err := k.save(ctx, value, k.view.Context)
	return err
}

// save replaces the versions in seen with value, and reports whether it is known to be stored. The
// caller must hold mu.
func (k *Checkpoint) save(ctx context.Context, value checkpoints.Value, seen vclock.Context) (saved bool, err error) {
	k.view.N++
	value.Token, value.Writer, value.N = k.token, k.writer, k.view.N
	p := checkpoints.Put{
		Key: k.key, Token: k.token, Writer: k.writer, N: value.N, Delete: value.Deleted, Data: value.Data, Context: seen,
	}
	if k.view.Winner != nil {
		p.Read = k.view.Winner.Value.Token
	}
	receipt, err := withRetry(ctx, k.client, fmt.Sprintf("put checkpoint %q of lease %q", k.key.Name, k.key.Lease), func(try context.Context) (peers.Receipt, error) {
		return k.backend.Put(try, p, k.options.confirm)
	})
	var stored *peers.UnconfirmedError
	if errors.As(err, &stored) {
		receipt = stored.Receipt
	}
	if receipt.Dot.IsZero() {
		return false, err
	}
	k.view.Context = receipt.Context
	k.view.Winner = &checkpoints.Version{Dot: receipt.Dot, Value: value}
	return true, cmp.Or(err, k.decodeWinner())
}
