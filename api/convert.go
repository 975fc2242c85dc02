package api

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/pubkeys"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
)

// ALPN protocol names, which separate the protocols that share the TLS port. gRPC itself is "h2".
const (
	ALPNRaft = "countersign-raft/1"
	// ALPNAdmin is gRPC for an admin who shows an SVID: see docs/admin/roles.md.
	ALPNAdmin = "countersign-admin/1"
	// ALPNMember is gRPC for a member that keeps its connection and makes many calls at once.
	ALPNMember = "countersign-member/1"
	// ALPNAttest is gRPC for an agent that attests and then keeps the connection. Its certificate only carries the key
	// for which it wants an SVID. It offers "h2" as well, and shows no certificate to a member that chooses that.
	ALPNAttest = "countersign-attest/1"
)

// MembersKey is the gRPC header in which an agent tells the members' addresses to a caller that asks for
// identity.OwnRootsKey. They are only hints, because that caller verifies every member.
const MembersKey = "countersign-members-bin"

// PartialKey is a gRPC response header of the Workload API's streams. The agent sets it if it could not find all of the
// caller's selectors, for example in an outage of LDAP. An SVID that is missing from such a stream may not have been
// withdrawn, because its entry may need one of the missing selectors.
//
// The value is a hash that covers the selectors that were found (attestor.Workload.Key). If two streams have the same
// value, the agent found the same selectors for both, so a missing selector does not explain a difference between them.
const PartialKey = "countersign-partial"

// RequestIDKey is the gRPC trailer that tells a caller the ID of its call, by which operators find its records.
const RequestIDKey = "countersign-request"

// StaleKey is the metadata key by which a caller accepts an answer that the leader has not confirmed.
const StaleKey = "countersign-stale"

// Window is the HTTP/2 flow-control window, in bytes, at both ends of an agent's connection and at the member's end of
// an admin's. It is fixed because gRPC otherwise sizes it with a ping for every call, which doubles the packets. It
// allows 10 MiB/s over a 0.1 s round trip.
const Window = 1 << 20

// OwnRootsOnly makes a client of the Workload API ask for the bundle without SPIRE's roots. A client that verifies
// members by that bundle must use it.
func OwnRootsOnly() grpc.DialOption { return withMetadataKey(identity.OwnRootsKey) }

// JSONRootsOnly makes FetchX509Bundles return only the roots that may be written into a bundle map.
func JSONRootsOnly() grpc.DialOption { return withMetadataKey(identity.JSONRootsKey) }

func withMetadataKey(key string) grpc.DialOption {
	return grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn,
		method string, open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
		return open(metadata.AppendToOutgoingContext(ctx, key, "true"), desc, conn, method, opts...)
	})
}

// BundleToWire converts a bundle.
func BundleToWire(b *identity.Bundle) *workloadv1.Bundle {
	if b == nil {
		return nil
	}
	out := &workloadv1.Bundle{
		TrustDomain:        b.TrustDomain.Name(),
		Sequence:           b.Sequence,
		RefreshHintSeconds: int64(b.RefreshHint / time.Second),
		X509Authorities:    b.X509,
		HeldBack:           b.HeldBack,
	}
	for kid, key := range b.JWT {
		out.JwtAuthorities = append(out.JwtAuthorities, &workloadv1.JWTKey{Kid: kid, PublicKey: key})
	}
	if b.FromSPIRE != nil {
		out.SpireX509Authorities = b.FromSPIRE.X509
		for kid, key := range b.FromSPIRE.JWT {
			out.SpireJwtAuthorities = append(out.SpireJwtAuthorities, &workloadv1.JWTKey{Kid: kid, PublicKey: key})
		}
	}
	ending := b.Ending
	if len(ending) > maxEnding { // agents would refuse a longer list; they learn the rest from a later bundle
		ending = slices.Clone(ending)
		slices.SortStableFunc(ending, func(a, b identity.Ending) int { return cmp.Compare(rank(a), rank(b)) })
		ending = ending[:maxEnding]
	}
	for _, e := range ending {
		out.Ending = append(out.Ending, &workloadv1.Bundle_Ending{
			Id: e.ID, Tainted: e.Tainted, SpreadMs: e.Spread.Milliseconds(),
		})
	}
	return out
}

// rank puts the tainted ones first.
func rank(e identity.Ending) int {
	if e.Tainted {
		return 0
	}
	return 1
}

// maxEnding limits how many ending authorities a bundle lists.
const maxEnding = 64

// BundleFromWire converts a bundle; a malformed trust domain is refused.
func BundleFromWire(b *workloadv1.Bundle) (*identity.Bundle, error) {
	if b == nil {
		return nil, fmt.Errorf("%w: the response contains no trust bundle", identity.ErrInvalid)
	}
	td, err := spiffeid.TrustDomainFromString(b.TrustDomain)
	if err != nil {
		return nil, fmt.Errorf("%w: the bundle has the invalid trust domain name %q: %v",
			identity.ErrInvalid, b.TrustDomain, err)
	}
	out := &identity.Bundle{
		TrustDomain: td,
		Sequence:    b.Sequence,
		RefreshHint: time.Duration(b.RefreshHintSeconds) * time.Second,
		X509:        b.X509Authorities,
		JWT:         make(map[string][]byte, len(b.JwtAuthorities)),
		HeldBack:    b.HeldBack,
	}
	for _, k := range b.JwtAuthorities {
		out.JWT[k.Kid] = k.PublicKey
	}
	if len(b.SpireX509Authorities)+len(b.SpireJwtAuthorities) > 0 {
		out.FromSPIRE = &identity.SPIREKeys{X509: b.SpireX509Authorities, JWT: map[string][]byte{}}
		for _, k := range b.SpireJwtAuthorities {
			out.FromSPIRE.JWT[k.Kid] = k.PublicKey
		}
	}
	if len(b.Ending) > maxEnding {
		return nil, fmt.Errorf("%w: the received bundle of trust domain %q lists too many expiring authorities (%d, "+
			"the limit is %d). This is probably a bug in the member that sent it",
			identity.ErrInvalid, b.TrustDomain, len(b.Ending), maxEnding)
	}
	for _, e := range b.Ending {
		spread := time.Duration(min(max(e.GetSpreadMs(), 0), time.Hour.Milliseconds())) * time.Millisecond
		out.Ending = append(out.Ending, identity.Ending{ID: e.GetId(), Tainted: e.GetTainted(), Spread: spread})
	}
	return out, nil
}

// X509SVIDFromWire converts an issued SVID; issuer is the response's issuer chain.
func X509SVIDFromWire(s *workloadv1.X509SVID, issuer [][]byte) (identity.X509SVID, error) {
	id, err := spiffeid.FromString(s.SpiffeId)
	if err != nil {
		return identity.X509SVID{}, fmt.Errorf("%w: SVID: %v", identity.ErrInvalid, err)
	}
	out := identity.X509SVID{
		EntryID: s.EntryId, EntryRevision: s.EntryRevision, ID: id,
		Chain: append([][]byte{s.Leaf}, issuer...), Hint: s.Hint,
		NotBefore: s.NotBefore.AsTime(), NotAfter: s.NotAfter.AsTime(),
	}
	if len(s.EntryDigest) == sha256.Size {
		out.EntryDigest = s.EntryDigest
	}
	for _, f := range s.FederatesWith {
		td, err := spiffeid.TrustDomainFromString(f)
		if err != nil {
			return identity.X509SVID{}, fmt.Errorf("%w: SVID %s federates with %q, which is not a valid trust domain "+
				"name: %v", identity.ErrInvalid, id, f, err)
		}
		out.FederatesWith = append(out.FederatesWith, td)
	}
	return out, nil
}

// EntryToWire converts an entry.
func EntryToWire(e *identity.Entry) *adminv1.Entry {
	out := &adminv1.Entry{
		Id: e.ID, SpiffeId: e.SPIFFEID, DnsNames: e.DNSNames, Hint: e.Hint, FederatesWith: e.FederatesWith,
		Admin: e.Admin, AdminRole: string(e.AdminRole.In(e.AdminScope)), Downstream: e.Downstream,
		Revision: e.Revision, Selectors: SelectorsToWire(e.Selectors),
		ExpiresAt: TimeToWire(e.ExpiresAt), CreatedAt: TimeToWire(e.CreatedAt), ManagedBy: e.ManagedBy,
		KeepDefault: e.KeepDefault,
		CommonName:  e.CommonName, IpAddresses: e.IPAddresses, AllowChosenNames: e.AllowChosenNames,
		JwtClaims: e.JWTClaims, JwtUnique: e.JWTUnique,
	}
	if e.X509TTL != 0 {
		out.X509Ttl = durationpb.New(e.X509TTL)
	}
	if e.JWTTTL != 0 {
		out.JwtTtl = durationpb.New(e.JWTTTL)
	}
	return out
}

// EntryFromWire converts an entry and parses its selectors; identity.CheckEntry validates the other fields.
func EntryFromWire(e *adminv1.Entry) (*identity.Entry, error) {
	sel, err := identity.ParseSelectors(e.Selectors)
	if err != nil {
		return nil, err
	}
	role, scope := identity.AdminRole(e.AdminRole).Split()
	return &identity.Entry{
		ID: e.Id, Selectors: sel, SPIFFEID: e.SpiffeId, X509TTL: e.X509Ttl.AsDuration(), JWTTTL: e.JwtTtl.AsDuration(),
		DNSNames: e.DnsNames, Hint: e.Hint, FederatesWith: e.FederatesWith, Admin: e.Admin,
		AdminRole: role, AdminScope: scope, Downstream: e.Downstream,
		ExpiresAt: TimeFromWire(e.ExpiresAt), Revision: e.Revision, ManagedBy: e.ManagedBy, KeepDefault: e.KeepDefault,
		CommonName: e.CommonName, IPAddresses: e.IpAddresses, AllowChosenNames: e.AllowChosenNames,
		JWTClaims: e.JwtClaims, JWTUnique: e.JwtUnique,
	}, nil
}

// KubeClusterToWire converts a registration. Of its CA file and key set, it passes on only what is public.
func KubeClusterToWire(k *identity.KubeCluster) *adminv1.KubeCluster {
	keys := pubkeys.OfKube(k).Public()
	return &adminv1.KubeCluster{
		Name: k.Name, Issuer: k.Issuer, Audience: k.Audience, Jwks: keys.JWKS, JwksUrl: k.JWKSURL, CaPem: keys.CA,
		Kubeconfig: k.Kubeconfig, TokenReview: k.TokenReview, AgentAccounts: k.AgentAccounts,
		DefaultId: k.DefaultID, NoDefaultId: k.DefaultID == "", Revision: k.Revision, ManagedBy: k.ManagedBy,
		OtherIssuers: k.OtherIssuers, ApiServer: k.APIServer, ApiServerName: k.APIServerName,
		TokenExpiresAt: TimeToWire(k.Credential.ExpiresAt),
	}
}

// KubeClusterFromWire converts a registration; an absent default ID is the usual one unless it is switched off.
func KubeClusterFromWire(k *adminv1.KubeCluster) *identity.KubeCluster {
	out := &identity.KubeCluster{
		Name: k.Name, Issuer: k.Issuer, Audience: k.Audience, JWKS: k.Jwks, JWKSURL: k.JwksUrl, CAPEM: k.CaPem,
		Kubeconfig: k.Kubeconfig, TokenReview: k.TokenReview, AgentAccounts: k.AgentAccounts, DefaultID: k.DefaultId,
		ManagedBy: k.ManagedBy, OtherIssuers: k.OtherIssuers, APIServer: k.ApiServer, APIServerName: k.ApiServerName,
	}
	if out.DefaultID == "" && !k.NoDefaultId {
		out.DefaultID = identity.DefaultKubeID
	}
	return out
}

// AgentToWire converts the replicated part of an agent's record.
func AgentToWire(a *identity.Agent) *adminv1.Agent {
	return &adminv1.Agent{
		Id: a.ID, Kind: a.Kind, Selectors: SelectorsToWire(a.Selectors), KubeCluster: a.KubeCluster,
		KubeNode:   a.KubeNode,
		AttestedAt: TimeToWire(a.AttestedAt), Banned: a.Banned, Revision: a.Revision,
		LastingKey: identity.LastingKeyID(a.Key), SeenAt: TimeToWire(a.SeenAt),
		Name: identity.AgentName(a.Name, a.KubeNode, a.CommonName()), Address: a.Address,
	}
}

// SelectorsToWire converts selectors.
func SelectorsToWire(in []identity.Selector) []string {
	out := make([]string, len(in))
	for i, s := range in {
		out[i] = string(s)
	}
	return out
}

// TimeToWire and TimeFromWire keep the zero time absent.
func TimeToWire(t time.Time) *timestamppb.Timestamp {
	if t.IsZero() {
		return nil
	}
	return timestamppb.New(t)
}

// TimeFromWire is the inverse of TimeToWire.
func TimeFromWire(t *timestamppb.Timestamp) time.Time {
	if t == nil {
		return time.Time{}
	}
	return t.AsTime()
}
