package identities_test

import (
	"crypto/x509"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest/world"
)

// The interceptor has admitted the agent while there was no revocation, and the first one covers that agent.
func TestFirstRevocationDuringAnIssuance(t *testing.T) {
	w := world.NewRevocationWorld(t)
	w.ProcessEntry(1, "/web")
	a, cert := w.Agent(t, "n7", "")
	var chain []*x509.Certificate
	for _, der := range cert.Certificate {
		c, err := x509.ParseCertificate(der)
		w.OK(nil, err)
		chain = append(chain, c)
	}
	id, _ := x509svid.IDFromCert(chain[0])
	ctx := rpc.WithCall(t.Context(), rpc.Call{Agent: &a, Caller: rpc.Caller{
		Kind: rpc.Agent, ID: id, Chain: &chain, Issued: chain[0].NotBefore, Expires: chain[0].NotAfter,
	}})
	req := &workloadv1.IssueJWTRequest{
		Evidence: &workloadv1.Evidence{Selectors: []string{"unix:uid:1"}}, Audience: []string{"a"},
	}
	w.OK(w.Services.Issuance.IssueJWT(ctx, req))
	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Agent: a.ID}))
	if _, err := w.Services.Issuance.IssueJWT(ctx, req); err == nil ||
		!strings.Contains(err.Error(), "just been revoked") {
		t.Errorf("want a refusal of the revoked caller, got %v", err)
	}
}
