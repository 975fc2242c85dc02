package adminconn

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
)

// OtherIDsError means that the agent gives the caller identities, but not the one that it has asked for.
type OtherIDsError struct{ IDs []string }

func (e *OtherIDsError) Error() string {
	return "the Workload API gives you " + strings.Join(e.IDs, ", ")
}

// Unwrap returns identity.ErrDenied, as for a caller that has no identity at all.
func (e *OtherIDsError) Unwrap() error { return identity.ErrDenied }

// FromAgent returns the credentials for one of the caller's identities, or for the first if id is empty. An error wraps
// identity.ErrDenied if the agent has decided not to give the caller that identity.
func FromAgent(ctx context.Context, agent grpc.ClientConnInterface, id string) (*Credentials, error) {
	ctx, cancel := context.WithTimeout(ctx, DialTime)
	defer cancel()
	ctx = metadata.NewOutgoingContext(ctx, metadata.Pairs("workload.spiffe.io", "true"))

	c, err := fetchSVID(ctx, agent, id)
	if err != nil {
		return nil, err
	}

	// A chain with more than the leaf and a member's issuer means that the cluster is below an upstream.
	if len(c.SVID.Certificates) > 2 {
		if c.RevokedIDs, err = revokedAuthorities(ctx, agent, c.SVID.ID.String()); err != nil {
			return nil, fmt.Errorf("asking for revoked authorities: %v", err)
		}
	}
	return c, nil
}

// fetchSVID asks for the bundle without SPIRE's roots. A workload trusts those during a migration, but SPIRE must not
// be able to sign a member's certificate. It uses the generated client, because that of go-spiffe would add a JWT
// library to every program that imports the SDK.
func fetchSVID(ctx context.Context, agent grpc.ClientConnInterface, id string) (*Credentials, error) {
	stream, err := workload.NewSpiffeWorkloadAPIClient(agent).FetchX509SVID(
		metadata.AppendToOutgoingContext(ctx, identity.OwnRootsKey, "true"), &workload.X509SVIDRequest{})
	if err != nil {
		return nil, api.FromStatus(err)
	}
	res, err := stream.Recv()
	if err != nil {
		return nil, api.FromStatus(err)
	}

	var ids []string
	for _, s := range res.Svids {
		ids = append(ids, s.SpiffeId)
		defer clear(s.X509SvidKey)
	}
	if len(ids) == 0 {
		return nil, errors.New("the answer has no SVID")
	}
	if id == "" {
		id = ids[0]
	}
	chosen := slices.Index(ids, id)
	if chosen < 0 {
		return nil, &OtherIDsError{ids}
	}

	svid, err := x509svid.ParseRaw(res.Svids[chosen].X509Svid, res.Svids[chosen].X509SvidKey)
	if err != nil {
		return nil, fmt.Errorf("reading the SVID of %s: %w", id, err)
	}
	if svid.ID.String() != id {
		return nil, fmt.Errorf("the SVID of %s has a different SPIFFE ID, %s", id, svid.ID)
	}
	bundle, err := x509bundle.ParseRaw(svid.ID.TrustDomain(), res.Svids[chosen].Bundle)
	if err != nil {
		return nil, fmt.Errorf("reading the trust bundle of %s: %w", id, err)
	}
	header, err := stream.Header()
	if err != nil {
		return nil, api.FromStatus(err)
	}
	return &Credentials{SVID: svid, Bundle: bundle, Members: header.Get(api.MembersKey)}, nil
}

// revokedAuthorities returns the list that the agent gives its proxies.
func revokedAuthorities(ctx context.Context, agent grpc.ClientConnInterface, id string) ([]string, error) {
	stream, err := meshv1.NewMeshClient(agent).WatchRules(ctx,
		&meshv1.WatchRulesRequest{
			SpiffeId: id, OnlyRevoked: true, ReadsStamps: true, Algorithms: identity.UsableAlgorithms(),
		})
	if err != nil {
		return nil, err
	}
	first, err := stream.Recv()
	if status.Code(err) == codes.Unimplemented { // another vendor's Workload API has no list
		return nil, nil
	}
	return first.GetRevoked().GetIds(), err
}
