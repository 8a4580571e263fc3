package node

import (
	"context"

	"github.com/coordd/coordd/leases"
)

// Get implements leases.Directory.
func (l local) Get(ctx context.Context, name string) (leases.State, error) {
	if err := leases.ValidateName(name); err != nil {
		return leases.State{}, err
	}
	t, err := l.node.tenure()
	if err != nil {
		return leases.State{}, err
	}
	return t.get(ctx, name)
}

// List implements leases.Directory.
func (l local) List(ctx context.Context, prefix, after string, limit int) (leases.Page, error) {
	if err := leases.ValidateList(prefix, after, limit); err != nil {
		return leases.Page{}, err
	}
	t, err := l.node.tenure()
	if err != nil {
		return leases.Page{}, err
	}
	return t.list(ctx, prefix, after, limit)
}

// Queue implements leases.Directory.
func (l local) Queue(ctx context.Context, name string) ([]leases.Waiter, error) {
	if err := leases.ValidateName(name); err != nil {
		return nil, err
	}
	t, err := l.node.tenure()
	if err != nil {
		return nil, err
	}
	return t.queue(ctx, name)
}

// Watch implements leases.Reader. Any member can serve it.
func (l local) Watch(ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error) error {
	return l.node.Watch(ctx, prefix, from, on)
}

// Get implements leases.Directory.
func (n *Node) Get(ctx context.Context, name string) (leases.State, error) {
	b, err := n.nearest()
	if err != nil {
		return leases.State{}, err
	}
	return b.Get(ctx, name)
}

// List implements leases.Directory.
func (n *Node) List(ctx context.Context, prefix, after string, limit int) (leases.Page, error) {
	b, err := n.nearest()
	if err != nil {
		return leases.Page{}, err
	}
	return b.List(ctx, prefix, after, limit)
}

// Queue implements leases.Directory.
func (n *Node) Queue(ctx context.Context, name string) ([]leases.Waiter, error) {
	b, err := n.nearest()
	if err != nil {
		return nil, err
	}
	return b.Queue(ctx, name)
}

// Get returns the confirmed state of a name (N5). It reports a name as free only if the grace
// period ended before the read began.
func (t *tenure) get(ctx context.Context, name string) (leases.State, error) {
	unsettled := t.unsettled()
	if err := t.replicator.certain(ctx, name); err != nil {
		return leases.State{}, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	s := leases.State{Name: name}
	l, last := t.replicator.look(name)
	switch {
	case l != nil:
		s = t.state(l)
	case unsettled != nil:
		return leases.State{}, unsettled
	case t.ctx.Err() != nil: // the table may have been reset
		return leases.State{}, t.over()
	}
	s.Last = last
	if q := t.lines[name]; q != nil {
		s.Waiters = len(q.waiting)
	}
	return s, nil
}

// state describes a held lease. The caller must hold mu.
func (t *tenure) state(l *leases.Lease) leases.State {
	return leases.State{
		Name: l.Name, Held: true, Token: l.Token, Owner: l.Owner, Attributes: l.Attributes, TTL: l.TTL,
		AcquiredAt: l.AcquiredAt, MaxRemaining: t.replicator.atMost(l), Broken: l.Broken,
	}
}

// List returns a page of held leases. It fails during a grace period.
func (t *tenure) list(ctx context.Context, prefix, after string, limit int) (leases.Page, error) {
	if err := t.unsettled(); err != nil {
		return leases.Page{}, err
	}
	found, err := t.replicator.list(ctx, prefix, after, limit)
	if err != nil {
		return leases.Page{}, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	p := leases.Page{At: found.at}
	for _, l := range found.leases {
		p.Leases = append(p.Leases, t.state(l))
	}
	if found.more {
		p.Next = found.leases[limit-1].Name
	}
	return p, nil
}

// Queue returns the requests that wait for a name on this node.
func (t *tenure) queue(ctx context.Context, name string) ([]leases.Waiter, error) {
	if err := t.replicator.certain(ctx, name); err != nil {
		return nil, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	q := t.lines[name]
	if q == nil {
		return nil, nil
	}
	now := t.clock.Now()
	waiters := make([]leases.Waiter, len(q.waiting))
	for i, c := range q.waiting {
		waiters[i] = leases.Waiter{Position: i + 1, Attempt: c.Attempt, Owner: c.Owner, Waiting: now.Sub(c.since)}
	}
	return waiters, nil
}
