package workloadapi

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/go-jose/go-jose/v4"
	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	protobuf "google.golang.org/protobuf/proto"

	"countersign.io/countersign/api/bundledoc"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

// WITSource provides WIT-SVIDs. The rules of Source apply.
type WITSource interface {
	// WatchWITs is like Source.Updates. It MUST NOT send a token that has expired.
	WatchWITs(ctx context.Context, attest attestor.Func, send func([]identity.WITSVID) error) error
}

func errNoWIT() error {
	return status.Error(codes.Unimplemented, "WIT-SVIDs (preview) are disabled on this agent. To enable them, set "+
		"drafts.wit")
}

// FetchWITSVID streams the caller's WIT-SVIDs with their keys (Workload API section 7.2.1).
func (s *Server) FetchWITSVID(req *workload.WITSVIDRequest,
	stream grpc.ServerStreamingServer[workload.WITSVIDResponse]) error {
	if s.wit == nil {
		return errNoWIT()
	}
	if req.SpiffeId != "" {
		if _, err := parseID(req.SpiffeId); err != nil {
			return err
		}
	}
	p := &pusher{stream: stream}
	some := func(all []identity.WITSVID) bool { return len(all) > 0 }
	return watch(s, stream.Context(), s.wit.WatchWITs, some, func(all []identity.WITSVID) error {
		resp, hints := &workload.WITSVIDResponse{}, uniqueHints{}
		for _, w := range all {
			if req.SpiffeId == "" || req.SpiffeId == w.ID {
				resp.Svids = append(resp.Svids, &workload.WITSVID{
					SpiffeId: w.ID, WitSvid: w.Token, WitSvidKey: w.Key, Hint: hints.claimHint(w.Hint),
				})
			}
		}
		if len(resp.Svids) == 0 {
			return fmt.Errorf("%w: the workload is not entitled to %q", identity.ErrDenied, req.SpiffeId)
		}
		m, err := encode(resp)
		if err != nil {
			return err
		}
		return p.push(m)
	})
}

// FetchWITBundles streams the WIT bundle of the caller's own trust domain (Workload API section 7.2.2).
func (s *Server) FetchWITBundles(_ *workload.WITBundlesRequest,
	stream grpc.ServerStreamingServer[workload.WITBundlesResponse]) error {
	if s.wit == nil {
		return errNoWIT()
	}
	return s.updates(stream, s.views.witBundles)
}

func (v *views) witBundles(u *identity.Update) (*message, error) {
	keysOf := (*identity.Bundle).WITKeys
	return v.update(u).witBundles.getKeys(u, keysOf, func(u *identity.Update) (protobuf.Message, error) {
		td := u.SVIDs[0].ID.TrustDomain()
		if _, err := authorities(u, td); err != nil {
			return nil, err
		}
		keys := bundledoc.JWTKeys(&identity.Bundle{JWT: u.Bundles[td].WITKeys()})
		var jwks []jose.JSONWebKey
		for _, kid := range slices.Sorted(maps.Keys(keys)) {
			jwks = append(jwks, jose.JSONWebKey{Key: keys[kid], KeyID: kid, Use: "wit-svid"})
		}
		doc, err := bundledoc.MarshalJWKS(u.Bundles[td], jwks)
		return &workload.WITBundlesResponse{Bundles: map[string]string{td.IDString(): string(doc)}}, err
	})
}
