package fallback

import (
	"fmt"
	"testing"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// BenchmarkSwap measures the CPU cost of one write that renews 100 leases.
func BenchmarkSwap(b *testing.B) {
	w := newHarness(b, rules.Set{})
	m := w.serve(afterGrace(2, 1))
	for i := range 100 {
		op := acquire(alice, leases.NewID())
		op.Name, op.Owner = fmt.Sprintf("billing/invoices/%03d",
			i), leases.Owner{Label: "billing", Host: "host7", PID: 4711, Site: "eu"}
		m.send(op)
	}
	m.settle()
	held := m.Leases()
	b.ReportAllocs()
	for b.Loop() {
		for _, l := range held {
			m.Propose(table.Op{Kind: table.KindRenew, Name: l.Name, Session: l.Session, Token: l.Token},
				func(r table.Result, err error) {
					if err != nil || r.Outcome != table.Renewed {
						b.Fatal(r.Outcome, err)
					}
				})
		}
		m.settle()
	}
	b.ReportMetric(float64(len(w.reg.Data)), "bytes")
}

// BenchmarkLoad measures the CPU cost of reading a changed shard with 100 leases.
func BenchmarkLoad(b *testing.B) {
	w := newHarness(b, rules.Set{})
	writer, m := w.serve(afterGrace(2, 1)), w.serve(afterGrace(2, 1))
	for i := range 100 {
		op := acquire(alice, leases.NewID())
		op.Name = fmt.Sprintf("billing/invoices/%03d", i)
		writer.send(op)
	}
	writer.settle()
	b.ReportAllocs()
	for b.Loop() {
		w.reg.Version++
		m.Read(func(err error) {
			if err != nil {
				b.Fatal(err)
			}
		})
		m.settle()
	}
}
