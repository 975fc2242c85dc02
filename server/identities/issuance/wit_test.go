package issuance

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/exp/svid/witsvid"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
)

// A WIT-SVID needs a proof for its own evidence and an audit record, and it holds up its authority's retirement.
func TestIssueWIT(t *testing.T) {
	m := servertest.NewMember(t).WithAuthorities()
	ledger := livesvids.NewLedger(livesvids.Config{Now: m.Self.Now})
	s := New(Config{
		Self: m.Self, State: m.State, CA: m.CA, RPC: m.RPC, Audit: m.Audit, Access: allowAll{m.State}, Ready: m.Ready,
		Ledger: ledger,
	}).WIT(true)
	agent := m.Node("a")
	m.State.Must(servertest.ErrOf(m.State.CreateEntry(t.Context(), m.Now, identity.Entry{
		ID: "e", SPIFFEID: "spiffe://example.org/web",
		Selectors: []identity.Selector{"agent:kind:join_token", "unix:uid:7"},
	})))
	ctx := rpc.WithCall(t.Context(), rpc.Call{Caller: rpc.Caller{Kind: rpc.Agent}, Agent: &agent})
	newKey := func(c elliptic.Curve) *ecdsa.PrivateKey {
		key, err := ecdsa.GenerateKey(c, rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		return key
	}
	issue := func(key, signer *ecdsa.PrivateKey, shown, signed string, want error) *workloadv1.IssueWITResponse {
		t.Helper()
		public, _ := x509.MarshalPKIXPublicKey(key.Public())
		proof, _ := ecdsa.SignASN1(rand.Reader, signer, identity.WITProofDigest(public, "", []string{signed}))
		resp, err := s.IssueWIT(ctx, &workloadv1.IssueWITRequest{
			Evidence: &workloadv1.Evidence{Selectors: []string{shown}}, PublicKey: public, Proof: proof,
		})
		if n := len(m.Audit.Find(audit.IssueWIT, audit.OK)); !errors.Is(err, want) || n != len(resp.GetSvids()) {
			t.Fatalf("%d SVIDs, %d records, error %v; want %v", len(resp.GetSvids()), n, err, want)
		}
		return resp
	}
	key, large := newKey(elliptic.P256()), newKey(elliptic.P384())
	issue(key, newKey(elliptic.P256()), "unix:uid:7", "unix:uid:7", identity.ErrInvalid)
	issue(key, key, "unix:uid:7", "unix:uid:8", identity.ErrInvalid)
	issue(large, large, "unix:uid:7", "unix:uid:7", identity.ErrInvalid)
	issue(key, key, "unix:uid:8", "unix:uid:8", identity.ErrDenied)
	m.Audit.Down = servertest.ErrAuditDown
	issue(key, key, "unix:uid:7", "unix:uid:7", servertest.ErrAuditDown)
	m.Audit.Down = nil
	svid, err := witsvid.ParseInsecure(issue(key, key, "unix:uid:7", "unix:uid:7", nil).Svids[0].Token)
	if err != nil || !key.PublicKey.Equal(svid.PublicKey) {
		t.Fatalf("the token is not bound to the key: %v", err)
	}
	if until := ledger.LiveUntil(strings.TrimPrefix(svid.KeyID, "wit.")); until.Before(svid.Expiry) {
		t.Errorf("the ledger ends at %v, before the token", until)
	}

	m.State.Must(servertest.ErrOf(m.State.Revoke(t.Context(), revocation.Earlier(svid.ID, m.Now, 0, time.Hour))))
	public, _ := x509.MarshalPKIXPublicKey(key.Public())
	shown := []string{"unix:uid:7"}
	proof, _ := ecdsa.SignASN1(rand.Reader, key, identity.WITProofDigest(public, "", shown))
	if _, err := s.IssueWIT(ctx, &workloadv1.IssueWITRequest{
		Evidence: &workloadv1.Evidence{Selectors: shown}, PublicKey: public, Proof: proof,
	}); !errors.Is(err, identity.ErrDenied) || !strings.Contains(err.Error(), "no new SVID") {
		t.Errorf("during a block: %v", err)
	}
}
