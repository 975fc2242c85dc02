package envoy

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"math/big"
	"net/url"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/api/delta"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/mesh/proxy"
)

type revoker struct {
	*authzAgent
	held    delta.Held
	counted []bool
}

func (r *revoker) Revocations() (*delta.Held, <-chan struct{}) { return &r.held, nil }

func (r *revoker) CountProxy(_ string, enforces bool) func() {
	r.counted = append(r.counted, enforces)
	return func() {}
}

func leafWith(serial int64) string {
	public, key, _ := ed25519.GenerateKey(nil)
	id, _ := url.Parse(authzFrom)
	der, _ := x509.CreateCertificate(rand.Reader,
		&x509.Certificate{SerialNumber: big.NewInt(serial), URIs: []*url.URL{id}}, &x509.Certificate{}, public, key)
	return url.PathEscape(string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})))
}

func TestAuthzRefusesARevokedSVID(t *testing.T) {
	agent, a := newAuthzAgent()
	source := &revoker{authzAgent: agent}
	a.source = source
	connect := func(leaf string) string {
		req := authzCall{from: authzFrom, to: authzTo}.request()
		req.Attributes.Source.Certificate = []byte(leaf)
		res, _ := a.check(metadata.NewIncomingContext(context.Background(), metadata.Pairs(PortKey, "5432")), req)
		return res.Status.Message
	}
	request := func(leaf string) string {
		xfcc := []string{`x-forwarded-client-cert:Chain="` + leaf + `"`}
		return authzCall{authzFrom, authzTo, "80", "/orders/7", xfcc}.ask(t, a).Status.Message
	}
	stolen, fresh := leafWith(1), leafWith(2)
	if got := connect(stolen) + request(stolen); got != "" {
		t.Fatalf("before the revocation: %s", got)
	}
	source.held.Set = source.held.Set.With(revocation.Record{Serial: revocation.Serial{19: 1}})
	for _, check := range []func(string) string{connect, request} {
		if check(stolen) != proxy.ReasonRevokedSVID || check(fresh) != "" {
			t.Errorf("the stolen SVID: %q; the new one: %q", check(stolen), check(fresh))
		}
	}
	if got := connect("") + connect(fresh); got != "" || !slices.Equal(source.counted, []bool{true, false}) {
		t.Errorf("without a certificate: %q, and members were told %v", got, source.counted)
	}
	source.held.Set = source.held.Set.With(revocation.Record{ID: authzFrom, BlockUntil: time.Now().Add(time.Hour)})
	if got := connect(""); got != proxy.ReasonRevokedSVID {
		t.Errorf("a blocked ID without a certificate: %q", got)
	}
}
