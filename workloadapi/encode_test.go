package workloadapi

import (
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"net/url"
	"runtime"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/bundlesize"
)

// An update is encoded once, and the encoding lives exactly as long as the update.
func TestViewsLiveAsLongAsTheirUpdate(t *testing.T) {
	d := newDomain("example.org")
	var v views
	u := d.update(d.svid("/web", ""))
	one, two := must(v.x509(u)), must(v.x509(u))
	if one != two {
		t.Error("an update was encoded twice")
	}
	other := *u // another value that says the same
	if m := must(v.x509(&other)); m == one || m.digest != one.digest {
		t.Error("an update that says the same has another digest")
	}
	if a, b := must(v.jwtBundles(u)), must(v.jwtBundles(&other)); a == b || a.digest != b.digest {
		t.Error("bundles that say the same have another digest")
	}
	count := func() (n int) {
		for _, m := range []interface{ Range(func(any, any) bool) }{&v.updates.m, &v.bundles.m} {
			m.Range(func(any, any) bool { n++; return true })
		}
		return n
	}
	if n := count(); n != 3 { // two updates, and the one bundle that they share
		t.Errorf("%d views", n)
	}
	runtime.KeepAlive(u)
	runtime.KeepAlive(&other)
	u, other = nil, *d.update()
	eventually(t, "the views are forgotten", func() bool { runtime.GC(); return count() <= 1 })
	runtime.KeepAlive(&other)
}

func TestCodecIsProtobuf(t *testing.T) {
	d := newDomain("example.org")
	var v views
	m := must(v.x509(d.update(d.svid("/web", "hint"))))
	c := newCodec()
	var resp workload.X509SVIDResponse
	if err := c.Unmarshal(must(c.Marshal(m)), &resp); err != nil || ids(&resp) != "spiffe://example.org/web" {
		t.Errorf("%v, %v", ids(&resp), err)
	}
	again := must(c.Marshal(&resp))
	var same workload.X509SVIDResponse
	if err := c.Unmarshal(again, &same); err != nil || !proto.Equal(&resp, &same) {
		t.Errorf("what is not encoded yet: %v", err)
	}
}

func TestStreamChecksOnlyNewSVIDs(t *testing.T) {
	d := newDomain("example.org")
	var svids []identity.X509SVID
	for i := range 20 {
		svids = append(svids, d.svid(fmt.Sprint("/service/", i), ""))
	}
	var v views
	next := v.x509Stream()

	all := testing.AllocsPerRun(10, func() { must(v.x509(d.update(svids...))) })
	again := testing.AllocsPerRun(10, func() { must(next(d.update(svids...))) })
	if again > all/2 {
		t.Errorf("sending the same SVIDs again takes %v allocations, want less than half of %v", again, all)
	}

	for name, damage := range map[string]func(*identity.X509SVID){
		"another SVID's certificate": func(s *identity.X509SVID) { s.Chain = svids[1].Chain },
		"another SVID's ID":          func(s *identity.X509SVID) { s.ID = svids[1].ID },
		"no key":                     func(s *identity.X509SVID) { s.Key = nil },
	} {
		bad := svids[0]
		damage(&bad)
		for range 2 { // a failed check must not count as a check
			if _, err := next(d.update(bad)); err == nil {
				t.Errorf("an SVID with %s was served", name)
			}
		}
	}
}

// A workload with the most identities gets them in one message, beside all partners' roots. This is a downstream
// cluster in the middle of a rotation, with ML-DSA everywhere.
func TestPostQuantumSVIDsFitIntoOneMessage(t *testing.T) {
	const identities, clientsLimit = 64, 4 << 20
	d := newDomain("example.org")
	key := must(identity.MLDSA65.GenerateKey())
	certificate := func(id spiffeid.ID) []byte {
		tmpl := &x509.Certificate{URIs: []*url.URL{id.URL()}, DNSNames: []string{strings.Repeat("x.", 200) + "org"}}
		return must(x509.CreateCertificate(rand.Reader, tmpl, tmpl, key.Public(), key))
	}
	ca := certificate(d.td.ID())
	u := &identity.Update{Bundles: map[spiffeid.TrustDomain]*identity.Bundle{d.td: {X509: [][]byte{ca, ca}}}}
	for i := range identities {
		id := spiffeid.RequireFromPath(d.td, fmt.Sprint("/service/", i))
		u.SVIDs = append(u.SVIDs, identity.X509SVID{
			ID: id, Chain: [][]byte{certificate(id), ca, ca}, Key: must(x509.MarshalPKCS8PrivateKey(key)),
		})
	}
	for i := range bundlesize.MaxTotalPostQuantum / identity.MaxFederatedBytes {
		partner := spiffeid.RequireTrustDomainFromString(fmt.Sprintf("p%d.org", i))
		u.Bundles[partner] = &identity.Bundle{X509: [][]byte{make([]byte, identity.MaxFederatedBytes)}}
	}

	var v views
	if size := len(must(v.x509(u)).data); size > clientsLimit {
		t.Errorf("the message has %d bytes, want at most %d", size, clientsLimit)
	}
}
