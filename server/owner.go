package server

import (
	"context"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/identities/admission"
	"countersign.io/countersign/server/identities/push"
)

// This file holds the methods of the services that the owner of a Server calls.

// Stats are the counts of this run.
type Stats struct {
	Agents       int // that have a Sync stream with this member
	Connects     push.RecordStats
	Failing      int // see failures.Failing.Warnings
	Refused      map[codes.Code]uint64
	Reasons      [identity.Refusals]uint64
	Authority    authority.Stats
	Attestations map[string]admission.Attestations // by node.Kind..., and node.EvidenceLasting
}

// Stats may be called at any time and does not block.
func (s *Server) Stats() Stats {
	return Stats{
		Agents: s.push.ConnectedAgents(), Refused: s.rpc.Refusals(), Attestations: s.admission.Attestations(),
		Connects: s.push.RecordStats(), Reasons: s.rpc.Reasons(), Authority: s.authority.Stats(),
		Failing: s.failing.Warnings(),
	}
}

// CountReason counts the error, if there is one, of a request that came outside gRPC.
func (s *Server) CountReason(err error) { s.rpc.CountReason(err) }

// IsAdmin reports whether an identity has any role now, for ListenConfig.Admin.
func (s *Server) IsAdmin(id spiffeid.ID) bool { return s.access.IsAdmin(id) }

// HasSession reports whether a person's SVID gives any role now, for ListenConfig.Session.
func (s *Server) HasSession(c rpc.Caller) bool { return s.access.RoleOf(c) != "" }

// TimeInDoubt reports whether this member's clock may be wrong. It asks no other member.
func (s *Server) TimeInDoubt() bool { return s.clock.TimeInDoubt() }

// UpstreamEnds returns when the first certificate above the active x509 authority expires; zero: there is none.
func (s *Server) UpstreamEnds() time.Time { return s.authority.UpstreamEnds() }

// PinFaults counts the joined Kubernetes clusters whose CA pin has stopped working, or may stop at the next rotation.
func (s *Server) PinFaults() int { return s.kubeJoin.PinFaults() }

// PartnersUnread counts the partners whose last refresh failed; 0 unless this member leads.
func (s *Server) PartnersUnread() int { return s.partners.Unread() }

// Federations lists the relationships without an audit record.
func (s *Server) Federations(ctx context.Context) (*adminv1.ListFederationsResponse, error) {
	return s.partners.Federations(ctx)
}

// IssuePodCertificate is that of issuance.Service.
func (s *Server) IssuePodCertificate(ctx context.Context,
	req *identity.PodCertificateRequest) (identity.X509SVID, error) {
	return s.issuance.IssuePodCertificate(ctx, req)
}

// ReadForSync is that of secrets.Service, for the resources of the members' own Kubernetes cluster. After a restore
// into a joined cluster, those must not read as the lost one.
func (s *Server) ReadForSync(ctx context.Context, resource string, sel []identity.Selector,
	name, have string) (*secretv1.Secret, time.Time, error) {
	_, registered := s.cfg.State.KubeCluster(s.cfg.Home.Cluster) // otherwise the read is denied
	if registered {
		if err := s.cfg.Verifier.CheckNotMoved(ctx, s.cfg.Home.Cluster); err != nil {
			return nil, time.Time{}, err
		}
	}
	return s.secrets.ReadForSync(ctx, resource, sel, name, have)
}

// ListIntentions lists rules from this member's state, without an audit record.
func (s *Server) ListIntentions(ctx context.Context,
	req *adminv1.ListIntentionsRequest) (*adminv1.ListIntentionsResponse, error) {
	return s.rules.ListIntentions(ctx, req)
}

// IntentionStatus asks every member which agents have the rules, without an audit record.
func (s *Server) IntentionStatus(ctx context.Context,
	req *adminv1.IntentionStatusRequest) (*adminv1.IntentionStatusResponse, error) {
	return s.rules.IntentionStatus(ctx, req)
}

// KubeStates asks every member for the status of the registered kube clusters.
func (s *Server) KubeStates(ctx context.Context) ([]*adminv1.KubeClusterStatus, error) {
	return s.adminAPI.KubeStates(ctx)
}

// KubeTroubles lists this member's problems with registered kube clusters. It does not block.
func (s *Server) KubeTroubles() []peers.KubeTrouble { return s.adminAPI.KubeTroubles() }

// HasSidecars reports whether a pod without an agent is connected to this member.
func (s *Server) HasSidecars() bool { return s.push.HasSidecars() }

// SidecarClusters returns the kube clusters of those pods.
func (s *Server) SidecarClusters() []string { return s.push.SidecarClusters() }

// HomeTroubles lists what this member, as the leader, cannot do in its own kube cluster. It does not block.
func (s *Server) HomeTroubles() []string { return s.home.Troubles() }

// Leave removes this member from the cluster before it stops for good.
func (s *Server) Leave(ctx context.Context) error { return s.membership.Leave(ctx) }

// Release removes another member that will not come back.
func (s *Server) Release(ctx context.Context, id string) error { return s.membership.Release(ctx, id) }
