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

// Checkpoint is what a lease's holder saves of its work, so that the next holder goes
// on from there: one value under the lease's name and a key. Each value saved replaces
// the one before. What another holder had saved meanwhile without knowing of it, on the
// other side of a partition say, is in View().Others until somebody resolves it.
// It is safe for concurrent use.
type Checkpoint struct {
	client  *Client
	backend checkpoints.Backend
	key     checkpoints.Key
	token   tokens.Token
	writer  checkpoints.Writer
	options checkpointOptions

	mu        sync.Mutex // guards what follows; held while a value is read or saved
	view      checkpoints.View
	complete  bool   // the last read was
	data      []byte // of the winner
	positions map[string]Position
}

// CheckpointOption configures a Checkpoint.
type CheckpointOption func(*checkpointOptions)

type checkpointOptions struct {
	key     string
	confirm peers.Confirmation
	any     bool
}

// DefaultCheckpoint is the key of a lease's checkpoint unless WithKey says otherwise.
const DefaultCheckpoint = "checkpoint"

// WithKey names the checkpoint among those of its lease.
func WithKey(key string) CheckpointOption { return func(o *checkpointOptions) { o.key = key } }

// WithConfirmation sets how far a value must have come before Put returns; by default a
// member of another site has it (where there is one site, another member).
func WithConfirmation(c peers.Confirmation) CheckpointOption {
	return func(o *checkpointOptions) { o.confirm = c }
}

// WithAnyRead takes what the first node knows, where the read cannot be complete before
// its context ends; Complete tells. What another member confirmed may be missing in it.
// Give such a read a context of its own: nothing is left of it for the Put.
func WithAnyRead() CheckpointOption { return func(o *checkpointOptions) { o.any = true } }

// Checkpoint reads the checkpoint of a lease that is held, completely: every version
// that was ever confirmed is in it, unless a later one has replaced it. It waits for that
// until ctx ends, and then fails with checkpoints.ErrIncomplete, which names who was not
// heard. Its other errors are Read's.
func (c *Client) Checkpoint(ctx context.Context, l *Lease, opts ...CheckpointOption) (*Checkpoint, error) {
	k, err := c.checkpoint(checkpoints.Key{Lease: l.Name()}, l.Token(), opts)
	if err != nil {
		return nil, err
	}
	return k, k.Read(ctx)
}

// CheckpointOf is Checkpoint under the name and token of a lease that another process
// holds, such as the one that started this one.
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

// Checkpoints is what the client saves to, for those who need more than a Checkpoint:
// lists, watches, versions in conflict. It fails where the backend that New was given
// keeps none.
func (c *Client) Checkpoints() (checkpoints.Backend, error) {
	b, ok := c.directory.(interface {
		Checkpoints() checkpoints.Backend
	})
	if !ok {
		return nil, &leases.UnavailableError{Reason: "the backend that this client was given keeps no checkpoints"}
	}
	return b.Checkpoints(), nil
}

// Read reads the checkpoint again. Errors: checkpoints.ErrIncomplete and, at ctx's end,
// what was said last, joined with its cause; leases.ErrInvalid, for positions that are none;
// leases.ErrClosed.
func (k *Checkpoint) Read(ctx context.Context) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	var found checkpoints.ReadResult
	_, err := consult(ctx, k.client, fmt.Sprintf("read checkpoint %q of lease %q", k.key.Name, k.key.Lease), func(try context.Context) (struct{}, error) {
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
	if k.options.any && !beyondHelp(err) && found.View.Key == k.key {
		err = nil
	}
	if err != nil {
		return err
	}
	n := k.view.N // it counts within one token
	if w := found.View.Winner; w != nil && w.Value.Token == k.token {
		n = max(n, found.View.N)
	}
	k.view, k.complete = found.View, found.Complete
	k.view.N = n
	return k.look()
}

// Complete reports whether the last read had every version that was ever confirmed, or a
// later one. Only WithAnyRead makes do with less.
func (k *Checkpoint) Complete() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.complete
}

// look reads what the winner has. It is called with mu held.
func (k *Checkpoint) look() (err error) {
	k.data, k.positions = nil, nil
	if w := k.view.Winner; w != nil && !w.Value.Deleted {
		k.data, k.positions, err = SplitValue(w.Value.Data)
	}
	return err
}

// View is what was read and put last. Its values are as they are stored: see SplitValue.
func (k *Checkpoint) View() checkpoints.View {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.view
}

// Data is the value that was read or put last; nil: there is none.
func (k *Checkpoint) Data() []byte {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.data
}

// Put saves a value of at most 1 MiB in place of what was read or put last. It is
// repeated, at any node, until it is answered or ctx ends; a repeat changes nothing.
//
// Errors: checkpoints.ErrStale, if the lease has been granted to another since;
// peers.ErrUnconfirmed, if it is stored at one member only; leases.ErrInvalid and
// leases.ErrExhausted; at ctx's end what was said last, joined with ctx's cause: the
// value may then be saved, or be saved later. A refusal is of the last try: one before it
// whose answer was lost may have been stored.
func (k *Checkpoint) Put(ctx context.Context, data []byte) error { return k.PutWith(ctx, data, nil) }

// Delete removes the checkpoint. Its errors are Put's.
func (k *Checkpoint) Delete(ctx context.Context) error {
	return k.put(ctx, checkpoints.Value{Deleted: true})
}

// Take puts the value of a version that View lists in conflict in place of it, and of
// what was read or put last. Its errors are Put's.
func (k *Checkpoint) Take(ctx context.Context, version vclock.Dot) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	i := slices.IndexFunc(k.view.Others, func(o checkpoints.Version) bool { return o.Dot == version })
	if i < 0 {
		return &leases.InvalidError{Field: "version", Value: version.String(), Want: "one that the checkpoint lists in conflict"}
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

// save puts a value in place of what is in seen, and reports whether it is stored for
// certain. It is called with mu held.
func (k *Checkpoint) save(ctx context.Context, value checkpoints.Value, seen vclock.Context) (saved bool, err error) {
	k.view.N++
	value.Token, value.Writer, value.N = k.token, k.writer, k.view.N
	p := checkpoints.Put{
		Key: k.key, Token: k.token, Writer: k.writer, N: value.N, Delete: value.Deleted, Data: value.Data, Context: seen,
	}
	if k.view.Winner != nil {
		p.Read = k.view.Winner.Value.Token
	}
	receipt, err := consult(ctx, k.client, fmt.Sprintf("put checkpoint %q of lease %q", k.key.Name, k.key.Lease), func(try context.Context) (peers.Receipt, error) {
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
	return true, cmp.Or(err, k.look())
}
