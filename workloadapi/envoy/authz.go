package envoy

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api/delta"
	envoyv1 "countersign.io/countersign/api/envoy/v1"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/mesh/proxy"
	"countersign.io/countersign/workloadapi/mesh"
)

const (
	// AuthzService is Envoy's name of the service, whose method is Check.
	AuthzService = "envoy.service.auth.v3.Authorization"
	// PortKey is the gRPC metadata that names the program's port, which rules are about and Envoy does not tell. The
	// value "destination" stands for the port that the client connected to.
	PortKey = "countersign-port"

	reasonNoCertificate = "the client showed no certificate with a SPIFFE ID"
	reasonNoIdentity    = "the workload has no identity"
	reasonNotOurs       = "the certificate that Envoy showed is not one of the workload's identities"
)

// Sockets identifies callers. *workloadapi.Server implements it, and describes the methods.
type Sockets interface {
	grpc.ServiceRegistrar
	Recognize(ctx context.Context) (*identity.Update, error)
	ChargeMemberCall(ctx context.Context, refused bool)
	Discount(ctx context.Context, size int)
}

// Authz is the external authorization service. It decides calls to the caller's own identities by their intentions.
// It believes what Envoy says of a call, as the agent believes a proxy's counts: a workload can only fool itself.
type Authz struct {
	sockets  Sockets
	source   mesh.Source
	log      *slog.Logger
	logLimit rate.Sometimes
	wake     retry.Signal // there are counts to report

	reporter string // with sequence, owned by Run
	sequence uint64

	allowed, denied atomic.Int64

	mu           sync.Mutex
	destinations map[spiffeid.ID]*destination
}

// RegisterAuthz adds the service to all sockets. Call it before they are served, and then call Run.
func RegisterAuthz(sockets Sockets, source mesh.Source, log *slog.Logger) *Authz {
	a := &Authz{
		sockets: sockets, source: source, log: log, logLimit: rate.Sometimes{First: 5, Interval: 10 * time.Second},
		wake: retry.NewSignal(), reporter: rand.Text(), destinations: map[spiffeid.ID]*destination{},
	}
	sockets.RegisterService(&grpc.ServiceDesc{
		ServiceName: AuthzService, HandlerType: (*any)(nil),
		Methods: []grpc.MethodDesc{{
			MethodName: "Check",
			Handler: func(_ any, ctx context.Context, read func(any) error,
				_ grpc.UnaryServerInterceptor) (any, error) {
				req := new(envoyv1.CheckRequest)
				if err := read(req); err != nil {
					return nil, err
				}
				return a.check(ctx, req)
			},
		}},
	}, a)
	return a
}

// Decisions returns how many checks were allowed and denied.
func (a *Authz) Decisions() (allowed, denied int64) { return a.allowed.Load(), a.denied.Load() }

// check answers with a denial where it can, because Envoy's failure_mode_allow turns an error into an allow.
func (a *Authz) check(ctx context.Context, req *envoyv1.CheckRequest) (*envoyv1.CheckResponse, error) {
	u, err := a.sockets.Recognize(ctx)
	if errors.Is(err, identity.ErrDenied) { // open connections outlive the identity
		a.sockets.ChargeMemberCall(ctx, true)
		return a.deny(reasonNoIdentity), nil
	} else if err != nil {
		return nil, err
	}
	at := req.GetAttributes()
	port, err := portOf(ctx, at)
	if err != nil {
		return a.deny(err.Error()), nil
	}
	a.sockets.Discount(ctx, proto.Size(req))
	svid, ours := destinationOf(u, at.GetDestination().GetPrincipal())
	to := a.destination(svid)
	c := proxy.Check{To: svid.ID.String(), Port: port, Client: clientOf(at.GetSource())}
	var names []string
	if r := at.GetRequest().GetHttp(); r != nil {
		if c.Request, names, err = requestOf(r); err != nil {
			return a.deny(err.Error()), nil
		}
	}
	var rules *intention.Set
	switch from, err := spiffeid.FromString(string(at.GetSource().GetPrincipal())); {
	case err != nil || from.Path() == "":
		c.Refused = reasonNoCertificate
	case !ours:
		c.From, c.Refused = from.String(), reasonNotOurs
	case u.Bundles[from.TrustDomain()] == nil || len(u.Bundles[from.TrustDomain()].X509) == 0:
		c.From, c.Refused = from.String(), proxy.ReasonNotFederated
	default:
		c.From = from.String()
		rules, c.Refused, err = a.rulesFor(ctx, to, svid, shownBy(from, at.GetSource(), c.Request))
		if err != nil {
			return nil, err
		}
	}
	d := to.checker.Decide(rules, &c, time.Now())
	if d.Verdict != intention.Allowed {
		return a.deny(d.Reason, "from", c.From, "to", c.To, "port", port, "rule", d.RuleID()), nil
	}
	a.allowed.Add(1)
	return allow(c.Request, names), nil
}

// rulesFor returns the rules, or a reason to refuse without them. It fails only if the agent is stopping. That is no
// decision about the client, so Envoy must treat it like the agent's absence a moment later.
func (a *Authz) rulesFor(ctx context.Context, to *destination, svid *identity.X509SVID,
	client shown) (*intention.Set, string, error) {
	a.count(to, svid, client.hasCertificate())
	rules, authorities, err := to.await(ctx, a.source, svid)
	var svids *revocation.Set
	if err == nil {
		svids, err = delta.Await(ctx, a.source)
	}
	if errors.Is(err, errcode.ErrAgentStopping) {
		return nil, "", err
	}
	if err != nil {
		a.logLimit.Do(func() {
			a.log.Warn("ext_authz cannot get a workload's intentions or the list of revocations, so it denies calls",
				"id", svid.ID.String(), "error", err)
		})
		return nil, proxy.ReasonNoRules, nil
	}
	return rules, to.chains.refusal(client, revoked{authorities, svids}), nil
}

// destinationOf returns the caller's longest-lived SVID with the ID that Envoy showed to the client. If there is none,
// it returns the first SVID, under which the denial is counted.
func destinationOf(u *identity.Update, shown []byte) (best *identity.X509SVID, ours bool) {
	best = &u.SVIDs[0]
	for i := range u.SVIDs {
		if s := &u.SVIDs[i]; s.ID.String() == string(shown) && (!ours || s.NotAfter.After(best.NotAfter)) {
			best, ours = s, true
		}
	}
	return best, ours
}

// deny makes Envoy close the connection, or answer 403. The client does not learn the reason.
func (a *Authz) deny(reason string, attrs ...any) *envoyv1.CheckResponse {
	a.denied.Add(1)
	a.logLimit.Do(func() { a.log.Warn("ext_authz denied a call", append(attrs, "reason", reason)...) })
	return &envoyv1.CheckResponse{Status: &envoyv1.Status{Code: int32(codes.PermissionDenied), Message: reason}}
}

// allow has Envoy remove the headers that the rules did not see. X-Forwarded-Client-Cert is left to Envoy's own
// setting, which has acted by now.
func allow(r *http.Request, names []string) *envoyv1.CheckResponse {
	res := &envoyv1.CheckResponse{Status: &envoyv1.Status{}}
	for _, name := range names {
		if r.Header[name] == nil && name != headerXFCC {
			if res.OkResponse == nil {
				res.OkResponse = &envoyv1.OkHttpResponse{}
			}
			res.OkResponse.HeadersToRemove = append(res.OkResponse.HeadersToRemove, name)
		}
	}
	return res
}

var errNoPort = fmt.Errorf("the ext_authz request does not say which port the application listens on. Add the "+
	"initial_metadata %s to Envoy's configuration", PortKey)
