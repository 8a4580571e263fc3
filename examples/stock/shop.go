package main

import (
	"crypto/rand"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// shop sells from the stock at one site, as the holder of the lease under a token. It is
// what client.Checkpoint is to a worker, without a network: that reads, puts and repeats.
type shop struct {
	cluster *cluster
	at      *member
	token   tokens.Token
	writer  checkpoints.Writer
	view    checkpoints.View // as it was read or put last
}

// open takes the stock over. Its read is complete: no version is missing in it that was
// ever confirmed, at this member or another. What was stored at one site only may be.
func (c *cluster) open(at *member, token tokens.Token) (*shop, error) {
	var found checkpoints.ReadResult
	cancel := at.replica.Read(key, vclock.Context{}, true, func(f checkpoints.ReadResult) { found = f })
	if err := c.settle(); err != nil {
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

// stock is what the shop goes on from: the winner.
func (s *shop) stock() stock {
	if s.view.Winner == nil {
		return stock{Pieces: pieces}
	}
	return decode(s.view.Winner.Value.Data)
}

// put saves the stock in place of what the shop has read or put last. What it has not
// read stays.
func (s *shop) put(is stock) (peers.Receipt, error) {
	s.view.N++
	p := checkpoints.Put{Key: key, Token: s.token, Writer: s.writer, N: s.view.N, Data: is.encode(), Context: s.view.Context}
	if s.view.Winner != nil {
		p.Read = s.view.Winner.Value.Token
	}
	r, err := s.cluster.confirmed(func(done func(peers.Receipt, error)) func() {
		return s.at.replica.Put(p, 0, peers.TwoSites, done)
	})
	if !r.Dot.IsZero() {
		s.view.Context = r.Context
		s.view.Winner = &checkpoints.Version{Dot: r.Dot, Value: checkpoints.Value{Token: p.Token, Writer: p.Writer, N: p.N, Data: p.Data}}
	}
	return r, err
}

// drop ends versions that are in conflict with what the shop has put.
func (s *shop) drop(versions []checkpoints.Version) error {
	dots := make([]vclock.Dot, len(versions))
	for i, v := range versions {
		dots[i] = v.Dot
	}
	_, err := s.cluster.confirmed(func(done func(peers.Receipt, error)) func() {
		return s.at.replica.Drop(key, dots, peers.TwoSites, done)
	})
	return err
}
