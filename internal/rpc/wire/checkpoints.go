package wire

import (
	"fmt"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// Limits of a context, in intervals and in base64 bytes. An interval is an actor and two counters.
const (
	MaxPosition     = checkpoints.MaxContext
	maxPositionText = 16 + MaxPosition*(16+8+8)*4/3
)

var confirmations = map[peers.Confirmation]coorddv1.Confirmation{
	peers.Local:    coorddv1.Confirmation_CONFIRMATION_LOCAL,
	peers.TwoSites: coorddv1.Confirmation_CONFIRMATION_TWO_SITES,
	peers.All:      coorddv1.Confirmation_CONFIRMATION_ALL,
	peers.Auto:     coorddv1.Confirmation_CONFIRMATION_UNSPECIFIED,
	peers.OneSite:  coorddv1.Confirmation_CONFIRMATION_ONE_SITE,
}

func ToConfirmation(c peers.Confirmation) coorddv1.Confirmation { return confirmations[c] }

// FromConfirmation decodes a requested level. The default is peers.TwoSites.
func FromConfirmation(c coorddv1.Confirmation) (peers.Confirmation, error) {
	if c == coorddv1.Confirmation_CONFIRMATION_UNSPECIFIED {
		return peers.TwoSites, nil
	}
	for level, encoded := range confirmations {
		if encoded == c && level != peers.OneSite {
			return level, nil
		}
	}
	return 0, leases.Invalidf("confirm", c.String(), "local, two-sites or all")
}

// ToContext encodes the empty context as the empty string.
func ToContext(c vclock.Context) string {
	if c.IsEmpty() {
		return ""
	}
	return c.String()
}

func FromContext(field, s string) (vclock.Context, error) {
	if s == "" {
		return vclock.Context{}, nil
	}
	c, err := vclock.ParseContext(s, maxPositionText)
	if err == nil && c.Len() > MaxPosition {
		err = fmt.Errorf("got %d", c.Len())
	}
	if err != nil {
		return vclock.Context{}, leases.Invalidf(field, s[:min(len(s), 40)],
			"a value from an earlier response, with at most %d intervals (%v)", MaxPosition, err)
	}
	return c, nil
}

func FromDot(field, s string) (vclock.Dot, error) {
	d, err := vclock.ParseDot(s)
	if err != nil {
		return vclock.Dot{}, leases.Invalidf(field, s[:min(len(s), 60)], "actor:counter, from an earlier response")
	}
	return d, nil
}

func toVersion(v checkpoints.Version) *coorddv1.CheckpointVersion {
	return &coorddv1.CheckpointVersion{
		Dot: v.Dot.String(), Token: uint64(v.Value.Token), Writer: leases.ID(v.Value.Writer).String(), N: v.Value.N,
		Deleted: v.Value.Deleted,
		Data:    v.Value.Data, Bytes: uint32(len(v.Value.Data)), Node: v.Value.Node, Site: v.Value.Site,
		AtUnixMs: v.Value.At,
	}
}

func fromVersion(v *coorddv1.CheckpointVersion) (checkpoints.Version, error) {
	d, err := FromDot("dot", v.GetDot())
	if err != nil {
		return checkpoints.Version{}, err
	}
	w, err := ParseID("writer", v.GetWriter())
	if err != nil {
		return checkpoints.Version{}, err
	}
	return checkpoints.Version{Dot: d, Value: checkpoints.Value{
		Token: tokens.Token(v.Token), Writer: checkpoints.Writer(w), N: v.N, Deleted: v.Deleted, Data: v.Data,
		Node: v.Node, Site: v.Site, At: v.AtUnixMs,
	}}, nil
}

func ToView(v checkpoints.View) *coorddv1.Checkpoint {
	c := &coorddv1.Checkpoint{Lease: v.Key.Lease, Key: v.Key.Name, Context: ToContext(v.Context), N: v.N}
	if v.Winner != nil {
		c.Winner = toVersion(*v.Winner)
	}
	for _, o := range v.Others {
		c.Others = append(c.Others, toVersion(o))
	}
	return c
}

func FromView(c *coorddv1.Checkpoint) (v checkpoints.View, err error) {
	v.Key = checkpoints.Key{Lease: c.GetLease(), Name: c.GetKey()}
	v.N = c.GetN()
	if v.Context, err = FromContext("context", c.GetContext()); err != nil {
		return v, err
	}
	if c.GetWinner() != nil {
		w, err := fromVersion(c.Winner)
		if err != nil {
			return v, err
		}
		v.Winner = &w
	}

	for _, o := range c.GetOthers() {
		other, err := fromVersion(o)
		if err != nil {
			return v, err
		}
		v.Others = append(v.Others, other)
	}
	return v, nil
}

// toDot encodes the zero dot (a write that created no version) as the empty string.
func toDot(d vclock.Dot) string {
	if d.IsZero() {
		return ""
	}
	return d.String()
}

func ToReceipt(r peers.Receipt) *coorddv1.Receipt {
	return &coorddv1.Receipt{
		Dot: toDot(r.Dot), Context: ToContext(r.Context), Confirmed: ToConfirmation(r.Confirmed), Missing: r.Missing,
	}
}

// FromReceipt treats a malformed receipt as an unknown outcome, because the write may be stored.
func FromReceipt(t *coorddv1.Receipt) (peers.Receipt, error) {
	r, err := parseReceipt(t)
	if err != nil {
		return peers.Receipt{}, &InternalError{Reason: Truncate("malformed response: "+err.Error(), MaxReason)}
	}
	return r, nil
}

func parseReceipt(t *coorddv1.Receipt) (r peers.Receipt, err error) {
	if t.GetDot() != "" {
		if r.Dot, err = FromDot("dot", t.Dot); err != nil {
			return r, err
		}
	}
	if r.Context, err = FromContext("context", t.GetContext()); err != nil {
		return r, err
	}

	r.Confirmed = peers.OneSite
	if t.GetConfirmed() != confirmations[peers.OneSite] {
		r.Confirmed, err = FromConfirmation(t.GetConfirmed())
	}

	r.Missing = t.GetMissing()
	return r, err
}

func ToPutRequest(p checkpoints.Put, want peers.Confirmation) *coorddv1.PutCheckpointRequest {
	return &coorddv1.PutCheckpointRequest{
		Lease: p.Key.Lease, Key: p.Key.Name, Token: uint64(p.Token), Writer: leases.ID(p.Writer).String(), N: p.N,
		Delete: p.Delete, Data: p.Data,
		Context: ToContext(p.Context), Confirm: ToConfirmation(want), ReadToken: uint64(p.Read),
		Proof: p.Proof.String(),
	}
}

func FromPutRequest(r *coorddv1.PutCheckpointRequest) (p checkpoints.Put, want peers.Confirmation, err error) {
	p = checkpoints.Put{
		Key: checkpoints.Key{Lease: r.Lease, Name: r.Key}, Token: tokens.Token(r.Token), N: r.N, Delete: r.Delete,
		Data: r.Data, Read: tokens.Token(r.ReadToken),
	}
	if err = checkpoints.ValidateKey(p.Key); err != nil {
		return p, want, err
	}

	writer, err := ParseID("writer", r.Writer)
	if err != nil {
		return p, want, err
	}

	p.Writer = checkpoints.Writer(writer)
	if p.Proof, err = ParseProof(r.Proof); err != nil {
		return p, want, err
	}
	if p.Context, err = FromContext("context", r.Context); err != nil {
		return p, want, err
	}
	if r.Confirm == confirmations[peers.Auto] {
		return p, peers.Auto, nil
	}

	want, err = FromConfirmation(r.Confirm)
	return p, want, err
}

func ToResolveRequest(d checkpoints.Drop, want peers.Confirmation) *coorddv1.ResolveCheckpointRequest {
	r := &coorddv1.ResolveCheckpointRequest{
		Lease: d.Key.Lease, Key: d.Key.Name, Token: uint64(d.Token), Proof: d.Proof.String(),
		Confirm: ToConfirmation(want),
	}
	for _, dot := range d.Dots {
		r.Drop = append(r.Drop, dot.String())
	}
	return r
}

func FromResolveRequest(r *coorddv1.ResolveCheckpointRequest) (d checkpoints.Drop, want peers.Confirmation, err error) {
	d = checkpoints.Drop{Key: checkpoints.Key{Lease: r.Lease, Name: r.Key}, Token: tokens.Token(r.Token)}
	if err = checkpoints.ValidateKey(d.Key); err != nil {
		return d, want, err
	}
	if len(r.Drop) == 0 {
		return d, want, leases.Invalidf("drop", "none", "the dots of the winner's siblings")
	}

	for _, text := range r.Drop {
		dot, err := FromDot("drop", text)
		if err != nil {
			return d, want, err
		}
		d.Dots = append(d.Dots, dot)
	}
	if d.Proof, err = ParseProof(r.Proof); err != nil {
		return d, want, err
	}

	want, err = FromConfirmation(r.Confirm)
	return d, want, err
}

// ToListEntry omits the data.
func ToListEntry(l checkpoints.ListEntry) *coorddv1.Checkpoint {
	c := ToView(l.View)
	for _, v := range append(c.Others, c.Winner) {
		if v != nil {
			v.Data = nil
		}
	}
	if c.Winner != nil {
		c.Winner.Bytes = uint32(l.Bytes)
	}
	return c
}

func FromPage(r *coorddv1.ListCheckpointsResponse) (checkpoints.Page, error) {
	p := checkpoints.Page{Next: checkpoints.Key{Lease: r.NextLease, Name: r.NextKey}}
	for _, c := range r.Checkpoints {
		v, err := FromView(c)
		if err != nil {
			return checkpoints.Page{}, BadResponse(err)
		}
		p.Entries = append(p.Entries, checkpoints.ListEntry{View: v, Bytes: int(c.GetWinner().GetBytes())})
	}
	return p, nil
}
