package main

import (
	"crypto/rand"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// shop is a lease holder at one site. It is a simplified client.Checkpoint.
type shop struct {
	cluster *cluster
	at      *member
	token   tokens.Token
	writer  checkpoints.Writer
	view    checkpoints.View // from the last read or write
}

// open starts a shop with a complete read. It sees every confirmed write, but may miss writes that
// were stored at only one site.
func (c *cluster) open(at *member, token tokens.Token) (*shop, error) {
	var found checkpoints.ReadResult
	cancel := at.replica.Read(key, vclock.Context{}, true, func(f checkpoints.ReadResult) { found = f })
	if err := c.deliver(); err != nil {
		return nil, err
	}
	cancel()
	if !found.Complete {
		return nil, &checkpoints.IncompleteError{Missing: found.Missing}
	}
	s := &shop{cluster: c, at: at, token: token, view: found.View}
	rand.Read(s.writer[:])
	return s, nil
}

// stock returns the winning version.
func (s *shop) stock() stock {
	if s.view.Winner == nil {
		return stock{Items: initialItems}
	}
	return decode(s.view.Winner.Value.Data)
}

// put replaces the version that the shop last read or wrote. Unread versions remain as siblings.
func (s *shop) put(next stock) (peers.Receipt, error) {
	s.view.N++
	p := checkpoints.Put{Key: key, Token: s.token, Writer: s.writer, N: s.view.N, Data: next.encode(), Context: s.view.Context}
	if s.view.Winner != nil {
		p.Read = s.view.Winner.Value.Token
	}
	r, err := s.cluster.replicate(func(done func(peers.Receipt, error)) func() {
		return s.at.replica.Put(p, 0, peers.TwoSites, done)
	})
	if !r.Dot.IsZero() {
		s.view.Context = r.Context
		s.view.Winner = &checkpoints.Version{Dot: r.Dot, Value: checkpoints.Value{Token: p.Token, Writer: p.Writer, N: p.N, Data: p.Data}}
	}
	return r, err
}

// drop removes conflicting versions.
func (s *shop) drop(versions []checkpoints.Version) error {
	dots := make([]vclock.Dot, len(versions))
	for i, v := range versions {
		dots[i] = v.Dot
	}
	_, err := s.cluster.replicate(func(done func(peers.Receipt, error)) func() {
		return s.at.replica.Drop(key, dots, peers.TwoSites, done)
	})
	return err
}
