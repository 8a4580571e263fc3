package node

import (
	"context"

	"github.com/coordd/coordd/leases"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
)

// fallbackPeers implements fallback.Peers.
type fallbackPeers struct{ driver *authorityDriver }

func (p fallbackPeers) Addresses() (self string, others []string) {
	return p.driver.cfg.Advertise, p.driver.peerAddresses()
}

func (p fallbackPeers) Renew(
	ctx context.Context, address string, session leases.ID, held []leases.Ref,
) ([]bool, error) {
	client, err := p.driver.dir.Dial(address)
	if err != nil {
		return nil, err
	}
	req := &peerv1.ForwardRenewalsRequest{Session: session[:]}
	for _, h := range held {
		req.Leases = append(req.Leases, &peerv1.ForwardRenewalsRequest_Renewal{Name: h.Name, Token: uint64(h.Token)})
	}
	resp, err := client.ForwardRenewals(ctx, req)
	return resp.GetRenewed(), err
}
