package agent

import (
	"context"
	"crypto/x509"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/server/servertest/failovertest"
)

// agentAt returns an agent of the cluster that is not running.
func agentAt(c *failovertest.Cluster) *Agent {
	secret, _ := node.NewSecret()
	a := must(New(Config{Servers: c.Addresses, Pin: c.Pin, Credential: JoinToken(secret)}))
	c.Attach(a.link.Dialer())
	return a
}

func TestFailoverOfDirect(t *testing.T) {
	failovertest.Run(t, failovertest.Caller{
		MovesOn: []failovertest.Fault{failovertest.Hung, failovertest.Unavailable, failovertest.WrongClock},
		Ask: func(t *testing.T, c *failovertest.Cluster) error {
			return agentAt(c).askDirect(t.Context(), []byte("token"),
				func(ctx context.Context, client workloadv1.WorkloadClient, _ spiffeid.TrustDomain) error {
					_, err := client.IssueJWT(ctx, &workloadv1.IssueJWTRequest{})
					return api.FromStatus(err)
				})
		},
	})
}

func TestFailoverOfAttestation(t *testing.T) {
	failovertest.Run(t, failovertest.Caller{
		InTurn: true,
		MovesOn: []failovertest.Fault{
			failovertest.Hung, failovertest.Unavailable, failovertest.WrongClock, failovertest.Refusal,
		},
		Answer: func(c *failovertest.Cluster, receive func(proto.Message) error) (proto.Message, error) {
			var req nodev1.AttestRequest
			if err := receive(&req); err != nil {
				return nil, err
			}
			const path = "/countersign/agent/join/1"
			chain, err := c.Issue(path, must(x509.ParsePKIXPublicKey(req.GetBegin().PublicKey)))
			return &nodev1.AttestResponse{Step: &nodev1.AttestResponse_Svid{Svid: &nodev1.AgentSVID{
				SpiffeId: td.IDString() + path, Chain: chain, Bundle: api.BundleToWire(c.Bundle),
			}}}, err
		},
		Ask: func(t *testing.T, c *failovertest.Cluster) error {
			return agentAt(c).attest(t.Context(), link.AttemptTimeout)
		},
	})
}
