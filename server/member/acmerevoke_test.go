package member

import (
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"encoding/base64"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/crypto/acme"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

func (c acmeClient) obtainWithKey(name string) (*x509.Certificate, crypto.Signer) {
	key := newKey(c.w.t)
	csr := c.w.csr(&x509.CertificateRequest{DNSNames: []string{name}}, key)
	chain, _, err := c.CreateOrderCert(c.w.t.Context(), c.order(name).FinalizeURL, csr, true)
	c.w.must(err)
	leaf, err := x509.ParseCertificate(chain[0])
	c.w.must(err)
	return leaf, key
}

// revoke signs as the client, or with the key if there is one.
func (c acmeClient) revoke(der []byte, reason any, key crypto.Signer) acmeReply {
	var headers jsonMap
	if key != nil {
		c = c.w.client()
		c.Key, headers = key, jsonMap{"kid": nil, "jwk": jwkOf(key)}
	}
	payload := jsonMap{"certificate": base64.RawURLEncoding.EncodeToString(der), "reason": reason}
	return c.ask(acmeBase+"revoke-cert", payload, headers)
}

// TestACMERevocation has the requirements of RFC 8555, section 7.6.
func TestACMERevocation(t *testing.T) {
	w, ctx := newACMEWorld(t, 1), t.Context()
	b := w.createWith("shop", &adminv1.ACMEAccount{MaxClients: 2})
	host, neighbour, stranger := w.join(b), w.join(b), w.join(w.create("other", "none"))
	record := func(c *x509.Certificate) *revocation.Record {
		r, _ := w.members[0].store.Revocation(c.SerialNumber.Text(16))
		return r
	}
	due := func(c *x509.Certificate) bool { _, end := w.window(c, ""); return end.Before(time.Now()) }
	first, key := host.obtainWithKey("a.shop.test")
	second, secondKey := host.obtainWithKey("a.shop.test")
	third, thirdKey := neighbour.obtainWithKey("a.shop.test")
	w.stop(0) // and its issuer ends
	w.start(0)
	w.admin = adminv1.NewACMEClient(w.members[0].adminConn(t))
	until(t, "the member writes", func() bool {
		b.Account.Revision = 0
		_, err := w.admin.UpdateACMEAccount(ctx, b.Account)
		return err == nil
	})

	neighbour.revoke(first.Raw, 1, nil).want(t, 403, "unauthorized")
	stranger.revoke(first.Raw, 1, nil).want(t, 403, "unauthorized")
	host.revoke(first.Raw, 1, secondKey).want(t, 403, "unauthorized")
	host.revoke(first.Raw, 1, host.Key).want(t, 403, "unauthorized")
	// A copy with the same serial number and extensions, but another key and signature.
	template, parent := *first, *first
	template.ExtraExtensions, parent.PublicKey = first.Extensions, secondKey.Public()
	copied, err := x509.CreateCertificate(rand.Reader, &template, &parent, secondKey.Public(), secondKey)
	w.must(err)
	host.revoke(copied, 1, secondKey).want(t, 403, "unauthorized")
	host.revoke(copied, 1, nil).want(t, 403, "unauthorized")
	host.revoke([]byte("junk"), 1, nil).want(t, 400, "malformed")
	host.revoke(first.Raw, "stolen", nil).want(t, 400, "malformed")
	for _, reason := range []int{-1, 2, 6, 7, 8, 9, 10} {
		host.revoke(first.Raw, reason, nil).want(t, 400, "badRevocationReason")
	}
	if record(first) != nil || due(first) {
		t.Fatal("a refused request has revoked the certificate")
	}

	w.must(host.RevokeCert(ctx, nil, first.Raw, acme.CRLReasonKeyCompromise))
	if r := record(first); r == nil || r.Reason != "keyCompromise" || r.Account != "shop" ||
		r.ID != b.Account.SpiffeId || !r.ExpiresAt.After(first.NotAfter) {
		t.Fatalf("the record is %+v", r)
	}
	if !due(first) || due(second) {
		t.Errorf("the revoked certificate is due: %t, and the other: %t", due(first), due(second))
	}
	host.revoke(first.Raw, 4, nil).want(t, 400, "alreadyRevoked")
	host.revoke(first.Raw, 4, key).want(t, 400, "alreadyRevoked")
	host.revoke(second.Raw, nil, secondKey).want(t, 200, "")
	// Peers still accept the certificate of a deleted client.
	_, err = w.admin.RemoveACMEClient(ctx, &adminv1.RemoveACMEClientRequest{Name: "shop", Client: neighbour.id()})
	w.must(err)
	neighbour.revoke(third.Raw, 5, thirdKey).want(t, 200, "")
	if r := record(second); r == nil || r.Account != "shop" || r.Reason != "unspecified" || record(third) == nil {
		t.Errorf("the records are %+v and %+v", r, record(third))
	}

	// The quota is the account's own.
	writer, now := w.members[0].store.Writer(w.members[0].node), time.Now()
	for i := range revocation.MaxPerAccount - 2 {
		_, err := writer.Revoke(ctx,
			revocation.Record{Serial: revocation.Serial{1, byte(i)}, Account: "shop", ExpiresAt: now.Add(time.Hour)})
		w.must(err)
	}
	last := host.obtain("a.shop.test")
	host.revoke(last.Raw, 1, nil).want(t, 429, "rateLimited")
	stranger.revoke(stranger.obtain("a.other.test").Raw, 1, nil).want(t, 200, "")

	// An admin's revocation of the ID makes due what was issued before it.
	for _, at := range []time.Time{now.Add(-time.Hour), time.Now()} {
		_, err = writer.Revoke(ctx, revocation.Record{
			ID: b.Account.SpiffeId, CreatedAt: at, Before: now.Add(time.Hour), ExpiresAt: now.Add(identity.MaxX509TTL),
		})
		if w.must(err); due(last) != at.After(now) {
			t.Errorf("after a revocation at %v, a certificate of %v is due: %t", at, now, due(last))
		}
	}

	var audited strings.Builder
	w.must(filepath.WalkDir(w.members[0].c.DataDir, func(path string, _ os.DirEntry, _ error) error {
		if strings.HasSuffix(path, ".jsonl") {
			data, _ := os.ReadFile(path)
			audited.Write(data)
		}
		return nil
	}))
	for _, c := range []*x509.Certificate{first, second, third} {
		if !regexp.MustCompile(`"acme.revoke".*"` + c.SerialNumber.Text(16)).MatchString(audited.String()) {
			t.Errorf("the audit log lacks the revocation of %x", c.SerialNumber)
		}
	}
}

// Any member revokes, whichever has signed the certificate or its earlier revocation.
func TestACMERevocationAtAnotherMember(t *testing.T) {
	w := newACMEWorld(t, 2)
	c := w.join(w.create("shop", "none"))
	for i := range 2 {
		w.use(i)
		leaf := c.obtain("a.shop.test")
		w.use(1 - i)
		c.revoke(leaf.Raw, 1, nil).want(t, 200, "")
		w.use(i)
		c.revoke(leaf.Raw, 1, nil).want(t, 400, "alreadyRevoked")
	}
}

func TestACMEIssuesNothingDuringABlock(t *testing.T) {
	w := newACMEWorld(t, 1)
	b := w.create("shop", "none")
	c, revocations := w.join(b), adminv1.NewRevocationsClient(w.members[0].adminConn(t))
	block := func(d time.Duration) {
		_, err := revocations.CreateRevocation(t.Context(),
			&adminv1.CreateRevocationRequest{Id: b.Account.SpiffeId, Block: durationpb.New(d)})
		w.must(err)
	}
	covered := func(leaf *x509.Certificate) bool {
		svid := revocation.OfCertificate(spiffeid.RequireFromString(b.Account.SpiffeId), leaf)
		return w.members[0].store.Revocations().Covers(&svid, time.Now()) != nil
	}
	stolen, ready := c.obtain("a.shop.test"), c.order("a.shop.test")
	block(time.Hour)
	csr := w.csr(&x509.CertificateRequest{DNSNames: []string{"a.shop.test"}}, newKey(t))
	_, _, err := c.CreateOrderCert(t.Context(), ready.FinalizeURL, csr, true)
	if err == nil || !strings.Contains(err.Error(), "no new SVID") {
		t.Errorf("during the block: %v", err)
	}
	block(0)
	if !covered(stolen) || covered(c.obtain("a.shop.test")) {
		t.Error("after the block, want just the earlier certificate covered")
	}
}

// TestRevokedACMEKeyGetsNoCertificate renews with the same key, as Traefik and acme.sh do.
func TestRevokedACMEKeyGetsNoCertificate(t *testing.T) {
	const name = "a.shop.test"
	w, ctx := newACMEWorld(t, 1), t.Context()
	b := w.create("shop", "none")
	host, admin := w.join(b), adminv1.NewRevocationsClient(w.members[0].adminConn(t))
	renew := func(what string, key crypto.Signer, wantRefusal bool) {
		t.Helper()
		csr := w.csr(&x509.CertificateRequest{DNSNames: []string{name}}, key)
		_, _, err := host.CreateOrderCert(ctx, host.order(name).FinalizeURL, csr, true)
		if (err != nil) != wantRefusal || (err != nil && !strings.Contains(err.Error(), "key of a revoked")) {
			t.Errorf("renewing with %s: error = %v, want the key refused: %t", what, err, wantRefusal)
		}
	}
	revoke := func(req *adminv1.CreateRevocationRequest) *adminv1.Revocation {
		made, err := admin.CreateRevocation(ctx, req)
		w.must(err)
		return made
	}

	replaced, goodKey := host.obtainWithKey(name)
	w.must(host.RevokeCert(ctx, nil, replaced.Raw, acme.CRLReasonSuperseded))
	reported, key := host.obtainWithKey(name)
	w.must(host.RevokeCert(ctx, nil, reported.Raw, acme.CRLReasonKeyCompromise))
	renew("a key that the client has reported", key, true)
	renew("the key of a superseded certificate", goodKey, false)

	leaked, key := host.obtainWithKey(name)
	made := revoke(&adminv1.CreateRevocationRequest{Serial: leaked.SerialNumber.Text(16)})
	renew("a key that an admin has revoked", key, true)
	if until := made.ExpiresAt.AsTime(); until.Before(leaked.NotAfter.Add(revocation.StolenACMEKeyTime)) {
		t.Errorf("the revocation expires at %v, want it to outlast the certificate by a week", until)
	}
	_, err := admin.DeleteRevocation(ctx, &adminv1.RevocationRequest{Name: made.Name})
	w.must(err)
	renew("that key after the revocation was undone", key, false)

	revoke(&adminv1.CreateRevocationRequest{Id: b.Account.SpiffeId})
	renew("an earlier key of a revoked ID", goodKey, true)
	fresh := newKey(t)
	renew("a new key", fresh, false)
	renew("the new key again", fresh, false)
}
