package world

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"math/big"
	"net/url"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/identities/federations"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

// FakeFederation is a Refresher that fetches what the test says.
type FakeFederation struct {
	*storetest.State

	Mu       sync.Mutex
	Fetch    func(identity.Federation) (*identity.Bundle, error)
	Statuses map[string]identity.FederationStatus
	Changes  atomic.Int64
	Running  atomic.Bool
}

// Keep stores a relationship without checking it.
func (f *FakeFederation) Keep(x identity.Federation) {
	f.Commit("put_federation", time.Now(), map[string]any{"federation": x, "replace": true})
}

func (f *FakeFederation) Run(ctx context.Context, _ func() []identity.Federation,
	_ func(context.Context, identity.Federation, *identity.Bundle) (string, error)) error {
	f.Running.Store(true)
	<-ctx.Done()
	f.Running.Store(false)
	return nil
}

func (f *FakeFederation) Refresh(ctx context.Context, td string, source func() []identity.Federation,
	take func(context.Context, identity.Federation, *identity.Bundle) (string, error)) error {
	for _, x := range source() {
		if x.TrustDomain == td {
			b, err := f.Fetch(x)
			warning := ""
			if err == nil {
				warning, err = take(ctx, x, b)
			}
			st := identity.FederationStatus{LastAttempt: time.Now(), Warning: warning}
			if err != nil {
				st.LastError, st.Failures = err.Error(), 1
			}
			f.Mu.Lock()
			f.Statuses[td] = st
			f.Mu.Unlock()
			return err
		}
	}
	return identity.ErrNotFound
}

func (f *FakeFederation) Status(td string) (identity.FederationStatus, bool) {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	st, ok := f.Statuses[td]
	return st, ok
}

func (f *FakeFederation) Changed() { f.Changes.Add(1) }

// NewFederatedWorld is a world with federation and an endpoint.
func NewFederatedWorld(t *testing.T, edits ...func(*server.Config)) (*World, *FakeFederation) {
	t.Helper()
	f := &FakeFederation{Statuses: map[string]identity.FederationStatus{}}
	w := New(t, append([]func(*server.Config){func(c *server.Config) {
		f.State = StoreOf(c)
		c.Federation = federations.Settings{
			Refresher: f,
			Endpoints: []federations.Endpoint{{Profile: identity.ProfileSPIFFE, URL: "https://ca.example.org/bundle"}},
			DialMember: func(context.Context, identity.Member) (*grpc.ClientConn, error) {
				return nil, errors.New("nobody is there")
			},
		}
	}}, edits...)...)
	return w, f
}

// ForeignRoot is a CA certificate of a trust domain.
func ForeignRoot(t testing.TB, td string) []byte {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	tmpl := &x509.Certificate{
		SerialNumber: big.NewInt(1), IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		URIs: []*url.URL{{Scheme: "spiffe", Host: td}},
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, tmpl, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	return der
}

// ForeignBundle returns a bundle of another trust domain.
func ForeignBundle(t testing.TB, td string, sequence uint64) *identity.Bundle {
	t.Helper()
	_, key := servertest.NewKey(t)
	return &identity.Bundle{
		TrustDomain: spiffeid.RequireTrustDomainFromString(td), Sequence: sequence, RefreshHint: time.Minute,
		X509: [][]byte{ForeignRoot(t, td)}, JWT: map[string][]byte{"k": key},
	}
}

// PutRequest returns a request to federate with a trust domain.
func PutRequest(t testing.TB, td string) *adminv1.PutFederationRequest {
	t.Helper()
	return &adminv1.PutFederationRequest{
		TrustDomain: td, Url: "https://" + td + "/bundle", Profile: identity.ProfileSPIFFE,
		EndpointId: "spiffe://" + td + "/endpoint", Bundle: api.BundleToWire(ForeignBundle(t, td, 3)),
	}
}
