package node

import (
	"context"

	"github.com/coordd/coordd/internal/errs"
	drillv1 "github.com/coordd/coordd/internal/rpc/api/coordd/drill/v1"
	"github.com/coordd/coordd/leases"
)

// noDrills rejects drill requests with a more helpful error than gRPC's "unknown service".
type noDrills struct {
	drillv1.UnimplementedDrillServer
	node string
}

func (d noDrills) reject() error {
	return errs.Errorf(leases.ErrInvalid, "drills are disabled on %s; start it with coordd serve --enable-drills",
		d.node)
}

// Describe implements drillv1.DrillServer.
func (d noDrills) Describe(context.Context, *drillv1.DescribeRequest) (*drillv1.DescribeResponse, error) {
	return nil, d.reject()
}

// Inject implements drillv1.DrillServer.
func (d noDrills) Inject(context.Context, *drillv1.InjectRequest) (*drillv1.InjectResponse, error) {
	return nil, d.reject()
}

// Restart implements drillv1.DrillServer.
func (d noDrills) Restart(context.Context, *drillv1.RestartRequest) (*drillv1.RestartResponse, error) {
	return nil, d.reject()
}

// Handover implements drillv1.DrillServer.
func (d noDrills) Handover(context.Context, *drillv1.HandoverRequest) (*drillv1.HandoverResponse, error) {
	return nil, d.reject()
}
