package workloadapi

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/structpb"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

// FetchX509SVID streams all identities of the caller with their keys and bundles.
func (s *Server) FetchX509SVID(_ *workload.X509SVIDRequest,
	stream grpc.ServerStreamingServer[workload.X509SVIDResponse]) error {
	if len(metadata.ValueFromIncomingContext(stream.Context(), identity.OwnRootsKey)) > 0 {
		if s.members != nil {
			if err := stream.SetHeader(metadata.MD{api.MembersKey: s.members()}); err != nil {
				return err
			}
		}
		return s.updates(stream, s.views.x509OwnRoots)
	}
	return s.updates(stream, s.views.x509Stream())
}

// FetchX509Bundles streams the X.509 bundles that the caller may use.
func (s *Server) FetchX509Bundles(_ *workload.X509BundlesRequest,
	stream grpc.ServerStreamingServer[workload.X509BundlesResponse]) error {
	if len(metadata.ValueFromIncomingContext(stream.Context(), identity.JSONRootsKey)) > 0 {
		return s.updates(stream, s.views.x509JSONRoots)
	}
	return s.updates(stream, s.views.x509Bundles)
}

// FetchJWTBundles streams the JWT bundles that the caller may use.
func (s *Server) FetchJWTBundles(_ *workload.JWTBundlesRequest,
	stream grpc.ServerStreamingServer[workload.JWTBundlesResponse]) error {
	return s.updates(stream, s.views.jwtBundles)
}

func (s *Server) updates(stream grpc.ServerStream, view func(*identity.Update) (*message, error)) error {
	p := &pusher{stream: stream}
	return s.WatchIdentities(stream.Context(), func(u *identity.Update) error {
		m, err := view(u)
		if err != nil {
			return err
		}
		return p.push(m)
	})
}

// WatchIdentities calls send with the identities of a call's caller, at once and on every change, and keeps them
// renewed. send must not block. It returns when the call, the server or the caller's last identity ends.
func (s *Server) WatchIdentities(call context.Context, send func(*identity.Update) error) error {
	return watch(s, call, s.source.Updates, func(u *identity.Update) bool { return len(u.SVIDs) > 0 }, send)
}

// watch passes the states that a source has for a call's caller to send, for as long as they have an identity.
func watch[T any](s *Server, call context.Context, source func(context.Context, attestor.Func, func(T) error) error,
	hasIdentity func(T) bool, send func(T) error) error {
	ctx, cancel := context.WithCancel(call)
	defer cancel()
	defer context.AfterFunc(s.stopping, cancel)()
	attest, err := s.attest(ctx)
	if err != nil {
		return err
	}
	first := true
	err = source(ctx, reportPartial(call, attest), func(u T) error {
		if !hasIdentity(u) {
			return errNoIdentity()
		}
		if !first { // a process may pass its connection to another one
			if err := sameCaller(ctx); err != nil {
				return err
			}
		}
		first = false
		return send(u)
	})
	switch {
	case call.Err() != nil && first:
		return sourceError{call.Err()}
	case call.Err() != nil:
		return call.Err()
	case s.stopping.Err() != nil:
		return fmt.Errorf("%w: %w: try again", identity.ErrUnavailable, errcode.ErrAgentStopping)
	case err == nil:
		return fmt.Errorf("%w: the agent closed the stream of updates. Try again", identity.ErrUnavailable)
	}
	return sourceError{err}
}

// reportPartial makes attest give the call the header api.PartialKey, if that applies.
func reportPartial(call context.Context, attest attestor.Func) attestor.Func {
	return func(ctx context.Context) (*attestor.Workload, error) {
		w, err := attest(ctx)
		if w != nil && w.Partial {
			// This fails at a renewal, when the header has been sent. Other selectors would end the stream then.
			_ = grpc.SetHeader(call, metadata.Pairs(api.PartialKey, w.Key))
		}
		return w, err
	}
}

// sourceError marks the error of a call that reached the Source, and so may have caused work at a member.
type sourceError struct{ error }

func (e sourceError) Unwrap() error { return e.error }

func errNoIdentity() error {
	return fmt.Errorf("%w: no identity is issued for this workload. Check that a registration entry matches its "+
		"selectors",
		identity.ErrDenied)
}

// FetchJWTSVID issues JWT-SVIDs for the audience (Workload API section 6.2.1).
func (s *Server) FetchJWTSVID(ctx context.Context, req *workload.JWTSVIDRequest) (*workload.JWTSVIDResponse, error) {
	var id spiffeid.ID
	var err error
	if req.SpiffeId != "" {
		if id, err = parseID(req.SpiffeId); err != nil {
			return nil, err
		}
	}
	if err := identity.CheckAudiences(req.Audience...); err != nil {
		return nil, err
	}
	attest, err := s.attest(ctx)
	if err != nil {
		return nil, err
	}
	svids, err := s.source.FetchJWT(ctx, attest, req.Audience, id)
	if err != nil {
		return nil, sourceError{err}
	}
	if len(svids) == 0 {
		return nil, sourceError{errNoIdentity()}
	}
	resp := &workload.JWTSVIDResponse{Svids: make([]*workload.JWTSVID, len(svids))}
	hints := uniqueHints{}
	for i := range svids {
		if !id.IsZero() && svids[i].ID != id {
			return nil, fmt.Errorf("internal error: the agent requested a JWT-SVID for %s, but received a JWT-SVID "+
				"for %s", id, svids[i].ID)
		}
		resp.Svids[i] = &workload.JWTSVID{
			SpiffeId: svids[i].ID.String(), Svid: svids[i].Token, Hint: hints.claimHint(svids[i].Hint),
		}
	}
	return resp, nil
}

// ValidateJWTSVID validates a JWT-SVID against the bundles that the caller may use (Workload API section
// 6.2.3). It returns all claims.
func (s *Server) ValidateJWTSVID(ctx context.Context,
	req *workload.ValidateJWTSVIDRequest) (*workload.ValidateJWTSVIDResponse, error) {
	if err := identity.CheckAudiences(req.Audience); err != nil {
		return nil, err
	}
	if req.Svid == "" {
		return nil, fmt.Errorf("%w: the JWT-SVID to validate is empty", identity.ErrInvalid)
	}
	u, err := s.Identities(ctx)
	if err != nil {
		return nil, err
	}
	id, claims, err := validateJWT(req.Svid, req.Audience, s.now(),
		func(td spiffeid.TrustDomain) map[string]crypto.PublicKey {
			if b := u.Bundles[td]; b != nil {
				return s.views.bundle(b).keys
			}
			return nil
		})
	if err == nil {
		err = s.checkRevoked(ctx, revocation.OfClaims(id, claims), u.SVIDs[0].ID)
	}
	if err != nil {
		return nil, err
	}
	fields, err := structpb.NewStruct(claims)
	if err != nil {
		return nil, fmt.Errorf("%w: JWT-SVID not valid: cannot convert its claims: %v", identity.ErrInvalid, err)
	}
	return &workload.ValidateJWTSVIDResponse{SpiffeId: id.String(), Claims: fields}, nil
}

// checkRevoked refuses a token that was shown to the workload with the ID to.
func (s *Server) checkRevoked(ctx context.Context, token revocation.SVID, to spiffeid.ID) error {
	set, err := s.source.Revocations(ctx)
	if err != nil || set.Covers(&token, s.now()) == nil {
		return err
	}
	s.logRevoked.Do(func() {
		s.log.Warn("a workload asked to validate a revoked JWT-SVID", "from", token.ID.String(), "to", to.String())
	})
	return fmt.Errorf("%w: JWT-SVID not valid: it is revoked", identity.ErrInvalid)
}

// asStreams returns a service with its unary methods served as streams of one message, which is the same on
// the wire. For a unary method gRPC asks no interceptor before it waits for the request, which may never come.
func (s *Server) asStreams(d grpc.ServiceDesc) *grpc.ServiceDesc {
	d.Streams = slices.Clone(d.Streams)
	for _, m := range d.Methods {
		d.Streams = append(d.Streams, grpc.StreamDesc{
			StreamName: m.MethodName, ServerStreams: true, Handler: func(srv any, stream grpc.ServerStream) error {
				ctx, cancel := context.WithTimeout(stream.Context(), s.callTimeout)
				defer cancel()
				resp, err := m.Handler(srv, ctx, stream.RecvMsg, nil)
				if err != nil {
					return err
				}
				return stream.SendMsg(resp)
			},
		})
	}
	d.Methods = nil
	return &d
}

// intercept wraps every call, including reflection.
func (s *Server) intercept(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo,
	handler grpc.StreamHandler) error {
	held, err := s.begin(stream.Context(), info.FullMethod)
	if err != nil {
		return s.status(info.FullMethod, err)
	}
	defer s.admit.release(held, streams)
	stream, span := s.beginSpan(stream, info.FullMethod)
	err = handler(srv, stream)
	span.End(err)
	if err == nil || err == context.Canceled && stream.Context().Err() != nil { // how most streams end: nobody listens
		return err
	}
	var fromSource sourceError
	asked := errors.As(err, &fromSource)
	if asked {
		err = fromSource.error // status recognizes gRPC's own errors only unwrapped
	}
	st := s.status(info.FullMethod, err)
	// A caller that cancels before it is refused pays too. The request to the member continues, so cancelling would
	// otherwise evade the charge. The Source's other failures are not the caller's fault.
	if asked && (status.Code(st) == codes.PermissionDenied || stream.Context().Err() != nil) {
		if c, ok := connOf(stream.Context()); ok {
			s.admit.chargeWork(c, workOfRefusal) // this delays a later read, not this response
		}
	}
	return st
}

// begin checks the security header, which a request forged through a workload's server cannot carry (Workload
// Endpoint section 3), and counts the call against its caller.
func (s *Server) begin(ctx context.Context, method string) (holder, error) {
	if v := metadata.ValueFromIncomingContext(ctx, "workload.spiffe.io"); len(v) != 1 || v[0] != "true" {
		err := fmt.Errorf("%w: the request lacks the metadata workload.spiffe.io: true", identity.ErrInvalid)
		// gRPC takes all before the last slash for the service, so no other service's method has this prefix.
		if !strings.HasPrefix(method, "/envoy.service.secret.v3.SecretDiscoveryService/") {
			return holder{}, err
		} else if !s.sdsWithoutHeader {
			if s.sdsHeaderMissing != nil {
				s.sdsHeaderMissing()
			}
			return holder{}, fmt.Errorf("%w. Add that header to Envoy's initial_metadata, or set sds_without_header: "+
				"true in agent.yaml (for a sidecar, --sds-without-header)", err)
		}
	}
	c, ok := connOf(ctx)
	if !ok {
		return holder{}, fmt.Errorf("%w: cannot identify the calling process", identity.ErrUnauthenticated)
	}
	if err := c.requireIdentified(); err != nil {
		return holder{}, err
	}
	return s.admit.hold(c, streams)
}

// status maps an error to the few codes of the Workload Endpoint standard, section 6 and appendix A. An error that
// wraps no sentinel is only logged, because its text was not written for untrusted callers.
func (s *Server) status(method string, err error) error {
	var code codes.Code
	switch {
	case errors.Is(err, identity.ErrInvalid):
		code = codes.InvalidArgument
	case errors.Is(err, identity.ErrDenied), errors.Is(err, identity.ErrUnauthenticated),
		errors.Is(err, identity.ErrNotFound):
		code = codes.PermissionDenied
	case errors.Is(err, identity.ErrUnavailable), errors.Is(err, identity.ErrExhausted):
		code = codes.Unavailable
	case errors.Is(err, context.Canceled):
		code = codes.Canceled
	case errors.Is(err, context.DeadlineExceeded):
		code = codes.DeadlineExceeded
	default:
		if st, ok := status.FromError(err); ok { // gRPC's own, such as Unimplemented or a message over the limit
			return st.Err()
		}
		s.log.Error("a Workload API call failed", "method", method, "error", err)
		return status.Error(codes.Internal, "internal error: see the agent's log")
	}
	s.log.Debug("a Workload API call was refused", "method", method, "code", code.String(), "error", err)
	if code == codes.Unavailable && errors.Is(err, errcode.ErrAgentStopping) {
		return api.ToStatus(err) // adds the reason, by which a proxy tells this from an agent without a member
	}
	if code == codes.PermissionDenied && errors.Is(err, errcode.ErrDecided) {
		return api.ToStatus(err) // adds the reason, without which the command files empties nothing
	}
	return status.Error(code, err.Error())
}
