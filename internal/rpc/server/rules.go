package server

import (
	"fmt"
	"slices"
	"strings"

	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	reflectionv1 "google.golang.org/grpc/reflection/grpc_reflection_v1"
	reflectionv1alpha "google.golang.org/grpc/reflection/grpc_reflection_v1alpha"

	verdict "github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/protocol/quotas"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
	drillv1 "github.com/coordd/coordd/internal/rpc/api/coordd/drill/v1"
	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock/topics"
)

// isPeerMethod reports whether the method requires a member certificate instead of a policy rule.
func isPeerMethod(method string) bool { return strings.HasPrefix(method, "/coordd.peer.") }

func isAdminCall(method string, req any) bool {
	return strings.HasPrefix(method, "/coordd.admin.") || jobControlOf(req, nil).Action != "" ||
		strings.HasPrefix(method, "/coordd.drill.") && method != drillv1.Drill_Describe_FullMethodName
}

// mayWait reports whether a unary request can outlast its caller's credentials by hours.
func mayWait(req any) bool {
	r, ok := req.(*coorddv1.AcquireRequest)
	return ok && r.WaitMs > 0
}

// takesSlot reports whether a unary request waits for its rule's semaphore. Acquires have their own
// limits, and a holder needs the others to keep its lease.
func takesSlot(req any) bool {
	switch r := req.(type) {
	case *coorddv1.AcquireRequest, *coorddv1.RenewRequest, *coorddv1.ReclaimRequest, *coorddv1.StatusRequest:
		return false
	case *healthv1.HealthCheckRequest: // clients leave a member that fails the default check
		return r.Service != ""
	}
	return true
}

// authorize holds the rule for each type of request. A type without a rule is denied, even to members.
func (c call) authorize(req any) error {
	if c.Caller == nil {
		return nil
	}

	type (
		named    interface{ GetName() string }
		prefixed interface{ GetPrefix() string }
		ofLease  interface{ GetLease() string }
	)

	switch r := req.(type) {
	case *coorddv1.SessionRequest: // serverStream checks each call, so that a denial affects no other
		return nil
	case *coorddv1.AcquireRequest, *coorddv1.WithdrawRequest, *coorddv1.RenewRequest, *coorddv1.ReclaimRequest,
		*coorddv1.ReleaseRequest, *coorddv1.TransferRequest:
		return c.require(auth.Acquire, r.(named).GetName())
	case *coorddv1.PutCheckpointRequest, *coorddv1.ResolveCheckpointRequest, *coorddv1.StartRunRequest,
		*coorddv1.FinishRunRequest, *coorddv1.ScheduleJobRequest, *coorddv1.ClaimFailureRequest:
		return c.require(auth.Acquire, r.(ofLease).GetLease())
	case *coorddv1.HeartbeatRequest: // the service sets aside the denied jobs, so that they are reported
		return c.requirePart(auth.Acquire, "")
	case *coorddv1.GetRequest, *coorddv1.QueueRequest, *coorddv1.CheckRequest:
		return c.requireRead(r.(named).GetName())
	case *coorddv1.GetCheckpointRequest, *coorddv1.ListRunsRequest, *coorddv1.GetJobRequest:
		return c.require(auth.Read, r.(ofLease).GetLease())
	case *coorddv1.ClearRunRequest, *coorddv1.RemoveJobRequest, *coorddv1.ResumeJobRequest,
		*coorddv1.PauseJobRequest, *coorddv1.TriggerJobRequest, *coorddv1.CancelJobRequest:
		if !c.authorizer.hasPolicy() { // no client is an admin then
			return nil
		}
		return c.require(auth.Admin, r.(ofLease).GetLease())
	case *coorddv1.ListRequest, *coorddv1.WatchRequest, *coorddv1.ListCheckpointsRequest,
		*coorddv1.WatchCheckpointsRequest, *coorddv1.ListTopicsRequest, *coorddv1.ListJobsRequest:
		return c.requirePart(auth.Read, r.(prefixed).GetPrefix())
	case *coorddv1.PublishRequest:
		return c.require(auth.Publish, r.Topic)
	case *coorddv1.SubscribeRequest:
		if r.Topic == topics.Journal { // it names any lease
			return c.require(auth.Read, "")
		}
		return c.require(auth.Read, r.Topic)
	case *coorddv1.StatusRequest: // every client needs it to find the members
		if r.Name == "" {
			return nil
		}
		return c.requireRead(r.Name)
	case *healthv1.HealthCheckRequest, *healthv1.HealthListRequest, *reflectionv1.ServerReflectionRequest,
		*reflectionv1alpha.ServerReflectionRequest: //lint:ignore SA1019 gRPC registers both versions
		return nil
	case *adminv1.BreakRequest:
		if leases.IsDomain(r.Name) { // it ends every lease in the domain, and no other
			return c.require(auth.Admin, r.Name+"/")
		}
		return c.require(auth.Admin, r.Name)
	case *adminv1.RemoveRequest, *adminv1.TransferLeadershipRequest, *adminv1.HandoverRequest, *adminv1.TakeoverRequest,
		*adminv1.AdoptRequest, *adminv1.RaiseEpochRequest, *adminv1.GossipKeysRequest,
		*drillv1.DescribeRequest, *drillv1.InjectRequest, *drillv1.RestartRequest, *drillv1.HandoverRequest:
		return c.require(auth.Admin, "")
	}
	return c.deny("may not send a %T, which has no rule", req)
}

// require checks for a verb on a name, or on all names if name is empty.
func (c call) require(verb auth.Verb, name string) error {
	switch {
	case c.May(verb, name):
		return nil
	case name == "":
		return c.deny(`lacks %s on all names; add a rule with names: ["*"] to the policy`, verb)
	}
	return c.deny("lacks %s on %.*q; add a rule to the policy", verb, leases.MaxName, name)
}

// requirePart checks for a verb on at least some names that start with prefix.
func (c call) requirePart(verb auth.Verb, prefix string) error {
	if len(c.Within(verb, prefix)) > 0 {
		return nil
	}
	return c.deny("lacks %s on any name with the prefix %.*q; add a rule to the policy", verb, leases.MaxName, prefix)
}

func (c call) requireRead(name string) error {
	if c.seesDomain(name) {
		return nil
	}
	return c.require(auth.Read, name)
}

// seesDomain reports whether name is a domain in which c may read a name. Its delegate is no secret.
func (c call) seesDomain(name string) bool {
	return leases.IsDomain(name) && len(c.Within(auth.Read, name+"/")) > 0
}

// filter removes what c may not read from a response, and reports whether to send it. Paged lists
// use readablePages instead, because their cursors would reveal names.
func (c call) filter(resp any) (send bool) {
	hidden := func(name string) bool { return !c.May(auth.Read, name) }
	switch r := resp.(type) {
	case *coorddv1.WatchResponse:
		r.Changes = slices.DeleteFunc(r.Changes, func(x *coorddv1.Change) bool { return hidden(x.Name) })
	case *coorddv1.WatchCheckpointsResponse:
		return r.Checkpoint == nil || !hidden(r.Checkpoint.Lease)
	case *coorddv1.ListTopicsResponse:
		if r != nil {
			r.Topics = slices.DeleteFunc(r.Topics, func(x *coorddv1.TopicStatus) bool { return hidden(x.Topic) })
		}
	case *coorddv1.ListJobsResponse:
		if r != nil {
			r.Jobs = slices.DeleteFunc(r.Jobs, func(j *coorddv1.Job) bool { return hidden(j.Lease) })
		}
	case *coorddv1.StatusResponse:
		if cluster := r.GetCluster(); cluster != nil {
			cluster.Domains = slices.DeleteFunc(cluster.Domains, func(d *coorddv1.Domain) bool {
				return !c.seesDomain(d.Name)
			})
			if cluster.FullestQuota != nil && hidden("") {
				cluster.FullestQuota.Rule = ""
				for _, q := range cluster.OtherFullQuotas {
					q.Rule = ""
				}
			}
			if hidden("") {
				cluster.ExpiringCertificates = slices.DeleteFunc(cluster.ExpiringCertificates, c.isOtherClient)
			}
			if r.Verdict != nil && hidden("") { // its text names blocked domains and rules
				r.Verdict = verdict.Assess(cluster)
			}
		}
	}
	return true
}

func (c call) isOtherClient(cert *coorddv1.ExpiringCertificate) bool {
	return cert.Kind == "client" && c.Subject != "cert:"+cert.Name
}

// readablePages builds one page of a list from the parts of prefix that c may read. It calls list for
// each in order, skipping those before the name after, until list reports that the page is full. list must
// drop the longer names that start with an exact part.
func (c call) readablePages(
	prefix, after string, list func(part quotas.Pattern, last bool) (full bool, err error),
) error {
	parts := c.Within(auth.Read, prefix)
	for i, part := range parts {
		last := i == len(parts)-1
		if !last && part.Prefix() < after && !part.Match(after) {
			continue
		}
		if full, err := list(part, last); full || err != nil {
			return err
		}
	}
	return nil
}

// describeAdmin returns the text of an admin request, without secrets.
func describeAdmin(req any) string {
	if r, ok := req.(*adminv1.GossipKeysRequest); ok && r.GetAdd() != nil {
		return "add"
	}
	return fmt.Sprint(req)
}
