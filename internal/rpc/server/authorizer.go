package server

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/logqueue"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Authorizer applies a policy to the calls of TLS servers, and logs rejections and admin actions. It
// is safe for concurrent use. A nil *Authorizer, for plaintext, allows everything.
type Authorizer struct {
	policy   *auth.Policy
	shared   *quotas.Quota // for clients without their own
	log      *slog.Logger
	rejected atomic.Uint64
	// Separate limits keep anonymous callers from hiding the denials of known ones.
	failures, denials *slog.Logger
	// httpConns maps the remote address of each HTTP request to its local one, which the gateway's
	// in-memory connection cannot carry.
	httpConns sync.Map
}

// NewAuthorizer returns an Authorizer for policy, which may be nil.
func NewAuthorizer(policy *auth.Policy, log *slog.Logger) *Authorizer {
	return &Authorizer{
		policy: policy, shared: auth.NewSharedQuota(), log: log,
		failures: logqueue.Throttle(log, 5, time.Second, nil),
		denials:  logqueue.Throttle(log, 50, time.Second, nil),
	}
}

func (a *Authorizer) hasPolicy() bool { return a != nil && a.policy != nil }

// Certified is for admission.Gate.Certified.
func (a *Authorizer) Certified(chains [][]*x509.Certificate) (_ *quotas.Quota, known bool) {
	c := call{Caller: a.policy.Certified(chains), authorizer: a}
	return c.quota(), c.Known()
}

// Rejected returns the number of requests that failed authentication or were denied.
func (a *Authorizer) Rejected() uint64 {
	if a == nil {
		return 0
	}
	return a.rejected.Load()
}

// ServerTLS returns a copy of config whose handshakes, including resumed ones, reject revoked
// certificates.
func (a *Authorizer) ServerTLS(config *tls.Config) *tls.Config {
	checked := config.Clone()
	checked.VerifyConnection = func(state tls.ConnectionState) (err error) {
		if len(state.PeerCertificates) > 0 {
			err = a.policy.CheckRevoked(state.PeerCertificates[0])
		}
		if err != nil {
			a.rejected.Add(1)
		} else if config.VerifyConnection != nil {
			return config.VerifyConnection(state)
		}
		return err
	}
	return checked
}

// call is an authenticated call.
type call struct {
	*auth.Caller
	authorizer *Authorizer
	method     string
	remote     string   // the client's address
	local      net.Addr // identifies the connection to package admission; may be nil
	forwarded  bool     // by another member
}

type callKey struct{}

// callOf returns the call that ctx belongs to. Without an Authorizer its Caller is nil.
func callOf(ctx context.Context) call {
	c, _ := ctx.Value(callKey{}).(call)
	return c
}

// CallerOf returns the caller whose request ctx belongs to. It is nil without TLS, and for a client in
// this process.
func CallerOf(ctx context.Context) *auth.Caller { return callOf(ctx).Caller }

// QuotaOf returns the quota that paces the caller of ctx. It is nil for a member, and if CallerOf is.
func QuotaOf(ctx context.Context) *quotas.Quota { return callOf(ctx).quota() }

func (c call) quota() *quotas.Quota {
	if c.IsMember() {
		return nil
	}
	return cmp.Or(c.OwnQuota(), c.authorizer.shared)
}

// deny logs and returns a denial.
func (c call) deny(format string, args ...any) error {
	reason := fmt.Sprintf(format, args...)
	c.authorizer.rejected.Add(1)
	c.authorizer.denials.Warn("permission denied", "subject", c.Subject, "remote", c.remote, "method", c.method,
		"reason", reason)
	return errs.Errorf(leases.ErrDenied, "permission denied: %s "+format, append([]any{c.Subject}, args...)...)
}

// context returns ctx with c attached. Calls that are forwarded with it name c's subject, so that
// the serving node applies its policy too.
func (c call) context(ctx context.Context) context.Context {
	ctx = metadata.AppendToOutgoingContext(ctx, wire.CallerHeader, c.Subject, wire.CallerHeader, c.remote)
	return context.WithValue(ctx, callKey{}, c)
}

func (a *Authorizer) authenticate(
	ctx context.Context, method, remote, authorization string, chains [][]*x509.Certificate,
) (call, error) {
	caller, err := a.policy.Authenticate(ctx, authorization, chains)
	if err != nil {
		a.logFailure(method, remote, err)
	}
	return call{Caller: caller, authorizer: a, method: method, remote: remote}, err
}

func (a *Authorizer) logFailure(method, remote string, err error) {
	a.rejected.Add(1)
	a.failures.Warn("authentication failed", "remote", remote, "method", method, "err", err)
}

// refresh applies a new token to an open stream. After a failure the stream ends with its old token.
func (c call) refresh(ctx context.Context, token string) {
	if c.Caller != nil {
		if err := c.Refresh(ctx, token); err != nil {
			c.authorizer.logFailure(c.method, c.remote, err)
		}
	}
}

// admit identifies the caller of a gRPC method and attaches it to ctx. Only a member, or any caller if
// trusted is set, may name another subject.
func (a *Authorizer) admit(ctx context.Context, method string, trusted bool) (_ context.Context, err error) {
	defer func() {
		if p := recover(); p != nil { // it may run outside the interceptors
			err = panicError(a.log, method, p)
		}
	}()
	if callOf(ctx).Caller != nil {
		return ctx, nil
	}

	c := call{authorizer: a, method: path.Base(method)}
	var local net.Addr
	if p, ok := peer.FromContext(ctx); ok {
		c.remote = p.Addr.String()
		local = p.LocalAddr
	}

	ctx, leave, err := admission.AwaitTurn(ctx, local)
	if err != nil {
		return nil, &leases.UnavailableError{Reason: "the connection was closed"}
	}
	defer leave()
	chains := verifiedChains(ctx)
	if isPeerMethod(method) {
		if err := mux.VerifyMember(chains); err != nil {
			a.logFailure(c.method, c.remote, err)
			return nil, notMemberError(err)
		}
		return ctx, nil
	}

	onBehalf := metadata.ValueFromIncomingContext(ctx, wire.CallerHeader)
	if !trusted || len(onBehalf) != 2 {
		authorization := strings.Join(metadata.ValueFromIncomingContext(ctx, "authorization"), ",")
		if c, err = a.authenticate(ctx, c.method, c.remote, authorization, chains); err != nil {
			return nil, err
		}
	}
	if len(onBehalf) == 2 && c.IsMember() {
		c.Caller = a.policy.Assume(onBehalf[0])
		c.remote = onBehalf[1]
		c.forwarded = !trusted
	}
	if c.Known() {
		admission.Authenticated(local, c.quota())
	}

	c.local = local
	if trusted {
		conn, _ := a.httpConns.Load(c.remote)
		c.local, _ = conn.(net.Addr)
	}
	if !c.forwarded {
		context.AfterFunc(ctx, admission.CountHeld(c.local, admission.CallMemory))
	}
	return c.context(ctx), c.requireKnown()
}

// countResponse counts a response that gRPC keeps until the client reads it. After an error, it must not be sent.
func (c call) countResponse(ctx context.Context, resp any) error {
	switch msg := resp.(type) {
	case *coorddv1.SessionResponse: // renewals must not wait
		admission.CountResponse(c.local, proto.Size(msg))
	case proto.Message:
		if err := admission.AwaitResponse(ctx, c.local, proto.Size(msg)); err != nil {
			return &leases.UnavailableError{Reason: "too many large responses under one policy rule"}
		}
	}
	return nil
}

func (c call) requireKnown() error {
	if !c.Known() {
		return c.deny("matches no rule; add one to the policy")
	}
	return nil
}

// AuthenticateHTTP admits an HTTP request from a subject that the policy knows. The returned context
// ends with the caller's credentials, and identifies it to a server with InternalOptions and to
// ServeDirect. The caller must call stop unless there is an error.
func (a *Authorizer) AuthenticateHTTP(
	ctx context.Context, path, remote, authorization string, chains [][]*x509.Certificate,
) (_ context.Context, stop func(), err error) {
	if a == nil {
		return ctx, func() {}, nil
	}

	c, err := a.authenticate(ctx, path, remote, authorization, chains)
	if err == nil {
		err = c.requireKnown()
	}
	if err != nil {
		return nil, nil, err
	}

	c.local, _ = ctx.Value(http.LocalAddrContextKey).(net.Addr)
	a.httpConns.Store(remote, c.local)
	ctx, cancel := c.Limit(c.context(ctx))
	return ctx, func() { cancel(); a.httpConns.Delete(remote) }, nil
}

// CallerMetadata returns the headers that identify the caller in a context from AuthenticateHTTP.
func CallerMetadata(ctx context.Context) metadata.MD {
	if c := callOf(ctx); c.Caller != nil {
		return metadata.Pairs(wire.CallerHeader, c.Subject, wire.CallerHeader, c.remote)
	}
	return nil
}

// ServeDirect applies the policy and its limits to a unary request that bypasses gRPC, and calls handle.
// ctx must come from AuthenticateHTTP.
func ServeDirect(ctx context.Context, method string, req any, handle grpc.UnaryHandler) (any, error) {
	if c := callOf(ctx); c.Caller != nil {
		return c.serveUnary(ctx, method, req, handle)
	}
	return handle(ctx, req)
}

// InternalOptions returns the options of a gRPC server that only this process can reach.
func (a *Authorizer) InternalOptions() []grpc.ServerOption { return a.options(true) }

func (a *Authorizer) options(trusted bool) []grpc.ServerOption {
	if a == nil {
		return nil
	}

	unary := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		ctx, err := a.admit(ctx, info.FullMethod, trusted)
		switch {
		case err != nil:
			return nil, err
		case isPeerMethod(info.FullMethod):
			return handle(ctx, req)
		}
		c := callOf(ctx)
		resp, err := c.serveUnary(ctx, info.FullMethod, req, handle)
		return resp, cmp.Or(err, c.countResponse(ctx, resp))
	}

	stream := func(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
		ctx, err := a.admit(stream.Context(), info.FullMethod, trusted)
		switch {
		case err != nil:
			return err
		case isPeerMethod(info.FullMethod):
			return handle(srv, stream)
		}
		c := callOf(ctx)
		ctx, stop := c.Limit(ctx)
		defer stop()
		serve := func() error {
			err := handle(srv, authorizedStream{stream, ctx, c})
			if stream.Context().Err() == nil && ctx.Err() != nil {
				return context.Cause(ctx)
			}
			return err
		}
		if trusted { // the gateway delays its own responses
			return serve()
		}
		return serveAdmitted(ctx, info.FullMethod, serve)
	}
	return []grpc.ServerOption{grpc.ChainUnaryInterceptor(unary), grpc.ChainStreamInterceptor(stream)}
}

// admittingRegistrar admits the caller of a unary method before its request is read. Interceptors run
// only afterwards, so anonymous callers could fill the memory with unfinished requests.
type admittingRegistrar struct {
	*grpc.Server
	authorizer *Authorizer // may be nil
}

func (r admittingRegistrar) RegisterService(desc *grpc.ServiceDesc, impl any) {
	wrapped := *desc
	wrapped.Methods = slices.Clone(desc.Methods)
	for i, m := range desc.Methods {
		method := "/" + desc.ServiceName + "/" + m.MethodName
		wrapped.Methods[i].Handler = func(
			srv any, ctx context.Context, decode func(any) error, next grpc.UnaryServerInterceptor,
		) (resp any, err error) {
			if r.authorizer != nil {
				if ctx, err = r.authorizer.admit(ctx, method, false); err != nil {
					return nil, wire.ToGRPC(err)
				}
			}
			err = serveAdmitted(ctx, method, func() error { // here, its wait no longer holds the request
				resp, err = m.Handler(srv, ctx, decode, next)
				return err
			})
			return resp, err
		}
	}

	r.Server.RegisterService(&wrapped, impl)
}

func (c call) serveUnary(ctx context.Context, method string, req any, handle grpc.UnaryHandler) (any, error) {
	if err := c.authorize(req); err != nil {
		return nil, err
	}
	if mayWait(req) {
		var stop func()
		ctx, stop = c.Limit(ctx)
		defer stop()
	}
	// A forwarded request has a slot at the other member, and two members could wait for each other.
	if q := c.quota(); q != nil && takesSlot(req) && !c.forwarded {
		if q.Requests.Acquire(ctx, 1) != nil {
			return nil, &leases.UnavailableError{Reason: "too many requests under the policy rule for " + q.Rule}
		}
		defer q.Requests.Release(1)
	}
	if _, acquire := req.(*coorddv1.AcquireRequest); !acquire && !takesSlot(req) {
		leave, ok := c.awaitPlaces(ctx, admission.UnaryPlaces)
		if !ok {
			return nil, &leases.UnavailableError{Reason: "too many renewals or status requests under one policy rule"}
		}
		defer leave()
	}

	resp, err := handle(ctx, req)
	if isAdminCall(method, req) {
		LogAdmin(c.authorizer.log, c.Subject, c.remote, method, req, err)
	}

	c.filter(resp)
	return resp, err
}

// awaitPlaces waits for n places in the Renewals of c's rule. It returns false if ctx ends first.
func (c call) awaitPlaces(ctx context.Context, n int) (leave func(), ok bool) {
	if c.quota() == nil || c.forwarded {
		return func() {}, true
	}
	return admission.AwaitRenewals(ctx, c.quota(), min(max(n, 1), wire.MaxRenewLeases))
}

// LogAdmin logs the result of an admin request.
func LogAdmin(log *slog.Logger, subject, remote, method string, req any, err error) {
	log.Info("admin action", "subject", subject, "remote", remote, "method", path.Base(method),
		"request", describeAdmin(req), "result", cmp.Or[any](err, "ok"))
}

// authorizedStream checks each request and filters each response.
type authorizedStream struct {
	grpc.ServerStream
	ctx  context.Context
	call call
}

func (s authorizedStream) Context() context.Context { return s.ctx }

func (s authorizedStream) RecvMsg(msg any) error {
	if err := s.ServerStream.RecvMsg(msg); err != nil {
		return err
	}
	return s.call.authorize(msg)
}

func (s authorizedStream) SendMsg(msg any) error {
	if !s.call.filter(msg) {
		return nil
	}
	if err := s.call.countResponse(s.ctx, msg); err != nil {
		return err
	}
	return s.ServerStream.SendMsg(msg)
}
