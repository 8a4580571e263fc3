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

// The members replicate checkpoints among themselves, without Raft, so a key can have several
// versions. The winner is the one with the highest token and, within a token, the highest sequence
// number N. A write names the versions that it has seen, and replaces only those. It is confirmed
// once enough members have it, and a read is complete if it has heard from enough members to see
// every confirmed write.
//
// A Checkpoint keeps the view from its last read or write, which supplies the seen versions and the
// next N. See docs/design/state-replication.md.
//
// For example, a holder with token 7 reads a winner with token 7 and N 3. Its next write has N 4, and
// replaces that version. If the read was incomplete, an unseen write with token 7 and N 5 could exist
// and would still win, so awaitOrder first finds the highest N.

// Checkpoint stores a job's progress so that the next lease holder can resume from it. It is one
// value, identified by the lease name and a key. Each Put replaces the previous value. Concurrent
// versions, such as one written across a partition, stay in View().Others until they are resolved.
// A Checkpoint is safe for concurrent use.
type Checkpoint struct {
	client  *Client
	backend checkpoints.Backend
	key     checkpoints.Key
	token   tokens.Token
	proof   leases.Proof
	writer  checkpoints.Writer // random; with N, it identifies a write across retries
	options checkpointOptions

	mu        sync.Mutex // guards the fields below; held during reads and writes
	view      checkpoints.View
	complete  bool   // whether the last read was complete
	ordered   bool   // whether view.N covers every write that was confirmed before the last read
	oneSite   bool   // whether the last write was confirmed by only one site
	noArbiter bool   // whether the last read or write needed the arbiter and went without it
	data      []byte // from the winning version
	positions map[string]Position
}

// CheckpointOption configures a Checkpoint.
type CheckpointOption func(*checkpointOptions)

type checkpointOptions struct {
	key             string
	confirm         peers.Confirmation
	allowIncomplete bool
	soleWriter      bool // see clienthook.SoleWriter
}

// DefaultCheckpoint is the default checkpoint key.
const DefaultCheckpoint = "checkpoint"

// WithKey selects one of several checkpoints of the same lease.
func WithKey(key string) CheckpointOption { return func(o *checkpointOptions) { o.key = key } }

// WithConfirmation sets which members must store a value before Put returns. The default is
// [peers.Auto]. Use [peers.TwoSites] to fail instead of saving at one site while the other is down.
func WithConfirmation(c peers.Confirmation) CheckpointOption {
	return func(o *checkpointOptions) { o.confirm = c }
}

// WithAnyRead accepts an incomplete read if no complete read succeeds before the context ends. The
// result may miss confirmed writes; see Complete. Such a read uses up its context, so give Put a
// separate one. It also accepts a read that would fail with [checkpoints.ErrStateLost].
//
// If a missed write with the same token could outrank it, the next write first waits for a read that
// rules this out. It does not wait with [peers.Local].
func WithAnyRead() CheckpointOption { return func(o *checkpointOptions) { o.allowIncomplete = true } }

// Checkpoint opens and reads the checkpoint of a held lease. The read is complete: it reflects every
// confirmed write. See [Checkpoint.Read] for errors.
func (c *Client) Checkpoint(ctx context.Context, l *Lease, opts ...CheckpointOption) (*Checkpoint, error) {
	return c.CheckpointOf(ctx, l.Name(), l.Token(), l.Proof(), opts...)
}

// CheckpointOf is like Checkpoint for a lease held by another process, such as this one's parent.
// Writes need that process's [Lease.Proof], which coordd run passes in COORDD_PROOF.
func (c *Client) CheckpointOf(
	ctx context.Context, lease string, token tokens.Token, proof leases.Proof, opts ...CheckpointOption,
) (*Checkpoint, error) {
	k, err := c.checkpoint(checkpoints.Key{Lease: lease}, token, opts)
	if err != nil {
		return nil, err
	}
	k.proof = proof
	return k, k.Read(ctx)
}

func (c *Client) checkpoint(key checkpoints.Key, token tokens.Token, opts []CheckpointOption) (*Checkpoint, error) {
	o := checkpointOptions{key: DefaultCheckpoint, confirm: peers.Auto}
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
	b, ok := c.backend.(interface {
		Checkpoints() checkpoints.Backend
	})
	if !ok {
		return nil, &leases.UnavailableError{Reason: "the client's backend does not support checkpoints"}
	}
	return b.Checkpoints(), nil
}

// Read reloads the checkpoint, retrying until the read is complete or ctx ends. The error then wraps
// ctx's cause and the last failure, such as [checkpoints.ErrIncomplete] with the missing members.
// Read also returns [checkpoints.ErrStateLost], [leases.ErrClosed], or [leases.ErrInvalid] if the
// stored positions are malformed.
func (c *Checkpoint) Read(ctx context.Context) error {
	c.mu.Lock()
	defer c.mu.Unlock()

	found, err := c.fetch(ctx)
	if err != nil && !c.acceptsIncomplete(found, err) {
		return err
	}

	// Sequence numbers are per token, so ignore those of a winner that is known to have another one.
	n := c.view.N
	winner := found.View.Winner
	otherToken := found.Complete && winner != nil && winner.Value.Token != c.token
	if !otherToken {
		n = max(n, found.View.N)
	}

	c.view = found.View
	c.view.N = n
	c.complete = found.Complete
	c.ordered = found.Orders(c.token)
	c.noteArbiter(found.Missing)
	return c.decodeWinner()
}

// fetch retries until a read is complete. With an error, it returns the most useful incomplete read,
// or the zero value if there was none. The caller must hold mu.
func (c *Checkpoint) fetch(ctx context.Context) (checkpoints.ReadResult, error) {
	var best checkpoints.ReadResult

	op := fmt.Sprintf("read checkpoint %q of lease %q", c.key.Name, c.key.Lease)
	_, err := withRetry(ctx, c.client, op, func(try context.Context) (struct{}, error) {
		result, err := c.backend.Get(try, c.key, checkpoints.ReadRequest{Complete: true, Seen: c.view.Context})
		if err != nil {
			return struct{}{}, err
		}

		// Prefer the latest result, unless only an earlier one lets the next write go ahead without
		// another read. Orders reports that: no confirmed write with this token that the read missed
		// can outrank the next one. A last, short try may lose it by not reaching the arbiter, the
		// external store that records how far a key has been written.
		if result.Orders(c.token) || !best.Orders(c.token) {
			best = result
		}
		return struct{}{}, result.Err()
	})
	return best, err
}

// acceptsIncomplete reports whether WithAnyRead lets Read use what fetch returned with an error.
func (c *Checkpoint) acceptsIncomplete(found checkpoints.ReadResult, err error) bool {
	responded := found.View.Key == c.key // otherwise found is the zero value
	tolerable := found.Lost || !isPermanent(err)
	return c.options.allowIncomplete && responded && tolerable
}

// Complete reports whether the last read reflected every confirmed write. It can be false only with
// [WithAnyRead].
func (c *Checkpoint) Complete() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.complete
}

// OneSite reports whether the last write was confirmed by only one site, because the other one did
// not respond. Losing that site before the other returns loses the write.
func (c *Checkpoint) OneSite() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.oneSite
}

// WithoutArbiter reports whether the last read or write went ahead although the arbiter did not
// respond. That needs [WithAnyRead] or [peers.Local]. If members lose their disks, an older value may
// then be read without [checkpoints.ErrStateLost].
func (c *Checkpoint) WithoutArbiter() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.noArbiter
}

// noteArbiter updates noArbiter from a response. The caller must hold mu.
func (c *Checkpoint) noteArbiter(missing []string) {
	before := c.noArbiter
	c.noArbiter = slices.Contains(missing, peers.Arbiter)
	if c.noArbiter && !before {
		c.client.log.Warn("the arbiter does not respond, so a loss of saved state would go undetected",
			"lease", c.key.Lease, "key", c.key.Name)
	}
}

// decodeWinner updates data and positions from the winning version. The caller must hold mu.
func (c *Checkpoint) decodeWinner() (err error) {
	winner := c.view.Winner
	if winner == nil || winner.Value.Deleted {
		c.data = nil
		c.positions = nil
		return nil
	}

	c.data, c.positions, err = SplitValue(winner.Value.Data)
	return err
}

// View returns the versions known after the last read or write. Decode their values with
// [SplitValue].
func (c *Checkpoint) View() checkpoints.View {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.view
}

// Data returns the value last read or written, or nil if there is none.
func (c *Checkpoint) Data() []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.data
}

// Put replaces the value last read or written with data, which can be up to 1 MiB. It retries
// across nodes until it gets a response or ctx ends, and also while the arbiter is needed but does not
// respond. Retries are idempotent.
//
// Put returns [checkpoints.ErrStale] if the lease has a newer holder, [peers.ErrUnconfirmed] if the
// value was stored but not confirmed, [leases.ErrInvalid] or [leases.ErrExhausted]. If ctx ends, the
// error wraps its cause and the last failure, and the outcome is unknown. A rejection applies only to
// the last try: an earlier try whose response was lost may have been stored. After an incomplete
// read, the last failure can be [checkpoints.ErrIncomplete], and nothing was stored; see
// [WithAnyRead].
func (c *Checkpoint) Put(ctx context.Context, data []byte) error { return c.PutWith(ctx, data, nil) }

// Delete removes the checkpoint. It returns the same errors as Put.
func (c *Checkpoint) Delete(ctx context.Context) error {
	return c.put(ctx, checkpoints.Value{Deleted: true})
}

// Take resolves a conflict in favor of a sibling in View().Others. It writes that sibling's value,
// replacing both the sibling and the current value. It returns the same errors as Put.
func (c *Checkpoint) Take(ctx context.Context, version vclock.Dot) error {
	c.mu.Lock()
	defer c.mu.Unlock()

	i := slices.IndexFunc(c.view.Others, func(o checkpoints.Version) bool { return o.Dot == version })
	if i < 0 {
		return &leases.InvalidError{Field: "version", Value: version.String(), Want: "one of the checkpoint's siblings"}
	}

	taken := c.view.Others[i].Value
	seen := c.view.Context.Union(vclock.Dots(version))
	saved, err := c.save(ctx, checkpoints.Value{Deleted: taken.Deleted, Data: taken.Data}, seen)
	if saved {
		// Callers of View share the old slice.
		c.view.Others = slices.Delete(slices.Clone(c.view.Others), i, i+1)
	}
	return err
}

func (c *Checkpoint) put(ctx context.Context, value checkpoints.Value) error {
	c.mu.Lock()
	defer c.mu.Unlock()

	_, err := c.save(ctx, value, c.view.Context)
	return err
}

// awaitOrder raises view.N until the next write outranks the confirmed writes that an incomplete read
// missed. The caller has not seen those, so they stay as conflicts. The caller must hold mu.
func (c *Checkpoint) awaitOrder(ctx context.Context) error {
	// No read is needed if the last one sufficed, if nobody else writes with this token, or if the
	// caller has chosen not to wait for other members.
	if c.ordered || c.options.soleWriter || c.options.confirm == peers.Local {
		return nil
	}

	op := fmt.Sprintf("find the latest write to checkpoint %q of lease %q", c.key.Name, c.key.Lease)
	n, err := withRetry(ctx, c.client, op, func(try context.Context) (uint64, error) {
		result, err := c.backend.Get(try, c.key, checkpoints.ReadRequest{Complete: true})
		if err != nil {
			return 0, err
		}
		if !result.Orders(c.token) {
			return result.View.N, result.Err()
		}
		return result.View.N, nil
	})
	if err != nil {
		return err
	}

	c.view.N = max(c.view.N, n)
	c.ordered = true
	return nil
}

// save replaces the versions in seen with value, and reports whether it is known to be stored. The
// caller must hold mu.
func (c *Checkpoint) save(ctx context.Context, value checkpoints.Value, seen vclock.Context) (saved bool, err error) {
	if err := c.awaitOrder(ctx); err != nil {
		return false, err
	}

	// The number is used up even if the write fails, because it may still arrive.
	c.view.N++
	value.Token = c.token
	value.Writer = c.writer
	value.N = c.view.N

	req := checkpoints.Put{
		Key:     c.key,
		Token:   c.token,
		Proof:   c.proof,
		Writer:  c.writer,
		N:       value.N,
		Delete:  value.Deleted,
		Data:    value.Data,
		Context: seen,
	}
	if c.view.Winner != nil {
		req.Read = c.view.Winner.Value.Token
	}

	op := fmt.Sprintf("put checkpoint %q of lease %q", c.key.Name, c.key.Lease)
	receipt, err := withRetry(ctx, c.client, op, func(try context.Context) (peers.Receipt, error) {
		return c.backend.Put(try, req, c.options.confirm)
	})

	// An unconfirmed write is stored, so the view must include it although the caller gets the error.
	if unconfirmed, ok := errors.AsType[*peers.UnconfirmedError](err); ok {
		receipt = unconfirmed.Receipt
	}
	if receipt.Dot.IsZero() { // a dot is the ID that a member gives to a stored write
		return false, err
	}

	oneSite := receipt.Confirmed == peers.OneSite
	if oneSite && !c.oneSite {
		c.client.log.Warn("checkpoint is saved at one site only", "lease", c.key.Lease, "key", c.key.Name,
			"missing", receipt.Missing)
	}

	c.oneSite = oneSite
	if err == nil {
		c.noteArbiter(receipt.Missing)
	}

	c.view.Context = receipt.Context
	c.view.Winner = &checkpoints.Version{Dot: receipt.Dot, Value: value}
	decodeErr := c.decodeWinner()
	return true, cmp.Or(err, decodeErr)
}
