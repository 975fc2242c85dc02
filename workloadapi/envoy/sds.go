// Package envoy serves Envoy's gRPC services on the Workload API's sockets: the secret discovery service (SDS) and
// external authorization. Callers, limits and the security header are those of the Workload API, whose configuration
// can exempt SDS from the header.
package envoy

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	envoyv1 "countersign.io/countersign/api/envoy/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi"
)

const (
	// SDSService is Envoy's name of the service, whose methods are StreamSecrets, DeltaSecrets and FetchSecrets.
	SDSService = "envoy.service.secret.v3.SecretDiscoveryService"

	// plainKey is the key of the node's metadata by which a client says that it has no SPIFFE certificate validator.
	plainKey = "disable_spiffe_cert_validation"

	// Limits of one stream or fetch. Envoy opens a stream for each name.
	maxNames     = 128
	maxNameBytes = 16 << 10 // of all names together
)

// SDS is the secret discovery service. It serves a caller only what the Workload API would.
type SDS struct {
	api     *workloadapi.Server
	log     *slog.Logger
	options SDSOptions
	secrets workloadapi.PerUpdate[secretCache]
	standIn func() (*standIns, error)

	logRejection, logUnknown                rate.Sometimes
	streams, responses, rejections, unknown atomic.Int64
}

// SDSOptions are the settings of an SDS.
type SDSOptions struct {
	// FederatedROOTCA gives the name ROOTCA the content of ALL. Istio asks for roots by no other name.
	FederatedROOTCA bool
}

// SDSStats are the numbers of an SDS since it started.
type SDSStats struct {
	Streams      int64 // open now
	Responses    int64
	Rejections   int64 // NACKs
	UnknownNames int64 // subscriptions and fetches of a name that the caller does not have
}

// RegisterSDS adds the service to all sockets of the server. Call it before the server runs.
func RegisterSDS(api *workloadapi.Server, log *slog.Logger) *SDS {
	return RegisterSDSWith(api, log, SDSOptions{})
}

// RegisterSDSWith is RegisterSDS with options.
func RegisterSDSWith(api *workloadapi.Server, log *slog.Logger, o SDSOptions) *SDS {
	s := &SDS{
		api: api, log: log, options: o, standIn: sync.OnceValues(newStandIns),
		logRejection: rate.Sometimes{First: 5, Interval: 10 * time.Second},
		logUnknown:   rate.Sometimes{First: 5, Interval: 10 * time.Second},
	}
	stream := func(name string, p protocol) grpc.StreamDesc {
		return grpc.StreamDesc{
			StreamName: name, ServerStreams: true, ClientStreams: true,
			Handler: func(_ any, call grpc.ServerStream) error { return s.serve(call, p) },
		}
	}
	api.RegisterService(&grpc.ServiceDesc{
		ServiceName: SDSService, HandlerType: (*any)(nil),
		Streams: []grpc.StreamDesc{stream("StreamSecrets", stateOfTheWorld{}), stream("DeltaSecrets", incremental{})},
		Methods: []grpc.MethodDesc{{
			MethodName: "FetchSecrets",
			Handler: func(_ any, ctx context.Context, read func(any) error,
				_ grpc.UnaryServerInterceptor) (any, error) {
				req := new(envoyv1.DiscoveryRequest)
				if err := read(req); err != nil {
					return nil, err
				}
				return s.fetch(ctx, req)
			},
		}},
	}, s)
	return s
}

// Stats returns the current numbers.
func (s *SDS) Stats() SDSStats {
	return SDSStats{s.streams.Load(), s.responses.Load(), s.rejections.Load(), s.unknown.Load()}
}

// fetch answers with all the names or with an error, because it cannot send a name later.
func (s *SDS) fetch(ctx context.Context, req *envoyv1.DiscoveryRequest) (proto.Message, error) {
	if err := checkType(req.TypeUrl); err != nil {
		return nil, err
	}
	names := subscriptions{}
	if err := names.replace(req.ResourceNames, ""); err != nil {
		return nil, err
	}
	u, err := s.api.Identities(ctx)
	if err != nil {
		return nil, err
	}
	names.expand(u)
	var found []*secret
	for _, name := range names.sorted() {
		one, err := s.secrets.Of(u).get(u, name, wantsPlain(req.Node), s.options)
		if err != nil {
			return nil, err
		}
		if one == nil {
			s.unknown.Add(1)
			return nil, fmt.Errorf("%w: this workload has no secret named %q. %s", identity.ErrDenied,
				cutBeforePEM(name), namesHint)
		}
		found = append(found, one)
	}
	resp := stateOfTheWorld{}.response(found, nil, "")
	if err := s.api.BeforeSend(ctx, proto.Size(resp)); err != nil {
		return nil, err
	}
	s.responses.Add(1)
	return resp, nil
}

const namesHint = "Use \"default\", one of the workload's SPIFFE IDs, \"ROOTCA\", \"ALL\", or the ID of a trust " +
	"domain that it federates with"

func checkType(url string) error {
	if url != "" && url != secretType { // the service implies the type
		return fmt.Errorf("%w: SDS serves %s, not %q", identity.ErrInvalid, secretType, cutBeforePEM(url))
	}
	return nil
}

func wantsPlain(node *envoyv1.Node) bool {
	v := node.GetMetadata().GetFields()[plainKey]
	return v.GetBoolValue() || v.GetStringValue() == "true"
}

// cutBeforePEM makes a caller's text fit for a log or an error. It cuts before any PEM block, because a client may
// quote the secret that it rejects.
func cutBeforePEM(text string) string {
	text, _, _ = strings.Cut(text[:min(len(text), 256)], "-----")
	return strings.Clone(strings.ToValidUTF8(text, "?"))
}
