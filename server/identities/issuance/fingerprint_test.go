package issuance

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/oldtext"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
)

func TestHeldSVIDsAreNotSignedAgain(t *testing.T) {
	m := servertest.NewMember(t).WithAuthorities()
	keep := func(map[string]time.Time) error { return nil }
	s := New(Config{
		Self: m.Self, State: m.State, CA: m.CA, RPC: m.RPC, Audit: m.Audit, Access: allowAll{m.State}, Ready: m.Ready,
		Ledger:    livesvids.NewLedger(livesvids.Config{Now: m.Self.Now, Keep: keep}),
		Federated: func(rpc.Call, []*workloadv1.X509Result) []*workloadv1.Bundle { return nil },
	})
	agent, uid := m.Node("a"), "unix:uid:7"
	create := func(i int) {
		m.State.Must(servertest.ErrOf(m.State.CreateEntry(t.Context(), m.Now, identity.Entry{
			ID: fmt.Sprint("e", i), SPIFFEID: fmt.Sprint("spiffe://example.org/", i), Hint: fmt.Sprint("hint", i),
			Selectors: []identity.Selector{"agent:kind:join_token", "unix:uid:7"},
		})))
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	m.State.Must(err)
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	m.State.Must(err)
	ask := func(held []uint64) *workloadv1.X509Result {
		ctx := rpc.WithCall(t.Context(), rpc.Call{Caller: rpc.Caller{Kind: rpc.Agent}, Agent: &agent})
		resp, err := s.IssueX509(ctx, &workloadv1.IssueX509Request{Requests: []*workloadv1.X509Request{
			{Evidence: &workloadv1.Evidence{Selectors: []string{uid}}, PublicKey: public, Held: held},
		}})
		m.State.Must(err)
		return resp.Results[0]
	}
	var held []uint64
	expect := func(when string, all, want int) {
		t.Helper()
		before := len(m.Audit.Find(audit.IssueX509, audit.OK))
		got := ask(held)
		records, signed := len(m.Audit.Find(audit.IssueX509, audit.OK))-before, 0
		held = nil
		for _, svid := range got.Svids {
			held = append(held, svid.Fingerprint)
			if svid.Kept != (svid.Leaf == nil) {
				t.Errorf("%s: %s is kept: %t, and has %d bytes", when, svid.SpiffeId, svid.Kept, len(svid.Leaf))
			} else if !svid.Kept {
				signed++
			}
		}
		if len(got.Svids) != all || signed != want || records != want {
			t.Errorf("%s: %d SVIDs, %d signed and %d records (%v), want %d, %d and %[7]d", when, len(got.Svids), signed,
				records, got.Error, all, want)
		}
		if !slices.EqualFunc(got.Svids, ask(nil).Svids, func(a, b *workloadv1.X509SVID) bool {
			return a.SpiffeId == b.SpiffeId && a.Hint == b.Hint && a.Fingerprint == b.Fingerprint
		}) {
			t.Errorf("%s: the order or the hints differ from those of a request that holds nothing", when)
		}
	}
	for i := range 20 {
		create(i)
	}
	expect("at first", 20, 20)
	expect("without a change", 20, 0)
	create(20)
	expect("after a new entry", 21, 1)
	m.State.Must(m.State.DeleteEntry(t.Context(), "e3"))
	expect("after a deletion", 20, 0)
	agent.Generation++
	expect("in the agent's next generation", 20, 20)

	if err := api.ErrorFromWire(ask(make([]uint64, rpc.MaxIdentities+1)).Error); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("with too many fingerprints: %v, want a refusal as invalid", err)
	}
	uid = "unix:uid:8"
	if got := ask(held); len(got.Svids) > 0 || !errors.Is(api.ErrorFromWire(got.Error), identity.ErrDenied) {
		t.Errorf("another workload with those fingerprints gets %v, want a denial", got)
	}
	denied := ask(nil)
	oldtext.NoEntry.Then(strings.Join(denied.Selectors, " ")+"]").Check(t, denied.Error.GetMessage())
}

func TestFingerprintCoversWhatAnSVIDSays(t *testing.T) {
	type input struct {
		identity.Entry
		iss      identity.Issuance
		workload []string
	}
	seen := map[uint64]string{}
	for name, change := range map[string]func(*input){
		"nothing":     func(*input) {},
		"entry":       func(in *input) { in.ID = "a" },
		"revision":    func(in *input) { in.Revision++ },
		"hint":        func(in *input) { in.Hint = "a" },
		"federation":  func(in *input) { in.FederatesWith = []string{"a"} },
		"ID":          func(in *input) { in.iss.ID = spiffeid.RequireFromString("spiffe://example.org/a") },
		"DNS name":    func(in *input) { in.iss.DNSNames = []string{"a"} },
		"common name": func(in *input) { in.iss.CommonName = "a" },
		"address":     func(in *input) { in.iss.IPAddresses = []string{"a"} },
		"basis":       func(in *input) { in.iss.Basis[11] = 1 },
		"digests":     func(in *input) { in.iss.Digests = []byte("a") },
		"tags":        func(in *input) { in.iss.Tags = []uint32{1} },
		"workload":    func(in *input) { in.workload = []string{"a"} },
	} {
		var in input
		change(&in)
		got := fingerprint(&in.Entry, &in.iss, in.workload)
		if other, ok := seen[got]; ok {
			t.Errorf("changing %s and changing %s give the same fingerprint", name, other)
		}
		seen[got] = name
	}
}
