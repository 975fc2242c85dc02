package server

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"math/big"
	"net"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/rpc"
)

// bareMember is a member that nothing vouches for but its key.
func bareMember(t *testing.T, name string) (*tls.Certificate, []byte) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	id := spiffeid.RequireFromString("spiffe://example.org/countersign/member/" + name)
	tmpl := &x509.Certificate{SerialNumber: big.NewInt(1), URIs: []*url.URL{id.URL()}, NotBefore: time.Unix(0, 0), NotAfter: time.Unix(1, 0)} // long over
	der, err := x509.CreateCertificate(rand.Reader, tmpl, tmpl, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	public, err := identity.LastingKey(&key.PublicKey)
	if err != nil {
		t.Fatal(err)
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, public
}

// Members know each other by their lasting keys, whatever their certificates are worth; nobody else is let in by one, and for nothing
// but what members have among themselves.
func TestMembersKnowEachOtherByKeys(t *testing.T) {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	a, keyA := bareMember(t, "a")
	b, keyB := bareMember(t, "b")
	other, _ := bareMember(t, "b") // says that it is b
	keys := map[string][]byte{"a": keyA, "b": keyB}
	strict := false
	conf := func(own *tls.Certificate, keys map[string][]byte) TLSConfig {
		return TLSConfig{
			TrustDomain: td, Certificate: func() (*tls.Certificate, error) { return own, nil }, Bundle: func() *identity.Bundle { return &identity.Bundle{TrustDomain: td} },
			MemberKeys: func(name string) ([][]byte, bool) {
				if keys[name] == nil {
					return nil, strict
				}
				return [][]byte{keys[name]}, strict
			},
		}
	}
	shake := func(client, server *tls.Config) (error, error) {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		done := make(chan error, 1)
		go func() {
			s, err := l.Accept()
			if err == nil {
				defer s.Close()
				_, err = tls.Server(s, server).Write([]byte("x"))
			}
			done <- err
		}()
		c, err := net.Dial("tcp", l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		tc := tls.Client(c, client)
		_, err = tc.Read(make([]byte, 1))
		c.Close()
		return err, <-done
	}
	for name, row := range map[string]struct {
		client, server TLSConfig
		id             string
		alpn           string
		says           string // by either side; empty: both are content
	}{
		"both on record":          {client: conf(a, keys), server: conf(b, keys), id: "b"},
		"whoever answers":         {client: conf(a, keys), server: conf(b, keys)},
		"another than was looked": {client: conf(a, keys), server: conf(b, keys), id: "c", says: "not the member"},
		"another's key, client":   {client: conf(other, keys), server: conf(a, keys), id: "a", says: "certificate"},
		"another's key, server":   {client: conf(a, keys), server: conf(other, keys), id: "b", says: "none that this member knows"},
		"client not on record":    {client: conf(a, keys), server: conf(b, map[string][]byte{"b": keyB}), id: "b", says: "certificate"},
		"server not on record":    {client: conf(a, map[string][]byte{"a": keyA}), server: conf(b, keys), id: "b", says: "countersign cluster remove b"},
		"for another protocol":    {client: conf(a, keys), server: conf(b, keys), id: "b", alpn: rpc.ALPN, says: "certificate"},
		"for admins":              {client: conf(a, keys), server: conf(b, keys), id: "b", alpn: api.ALPNAdmin, says: "certificate"},
	} {
		t.Run(name, func(t *testing.T) {
			client := MemberTLS(row.client, row.id)
			if row.alpn != "" {
				client.NextProtos = []string{row.alpn}
			}
			errC, errS := shake(client, ServerTLS(row.server))
			if row.says == "" && (errC != nil || errS != nil) {
				t.Errorf("client: %v; server: %v", errC, errS)
			}
			if row.says != "" && (errC == nil || !strings.Contains(errC.Error(), row.says) && !strings.Contains(errS.Error(), row.says)) {
				t.Errorf("client: %v; server: %v; want %q", errC, errS, row.says)
			}
		})
	}
}

// A key is put on record once. Who has lost his is told what to do, and a member that is the whole cluster helps itself.
func TestMemberKeysOnRecord(t *testing.T) {
	w := newWorld(t)
	_, mine := bareMember(t, "m1")
	_, earlier := bareMember(t, "m1")
	w.state.ForceLevel(levelKeys)
	w.srv.cfg.Key = mine
	self := w.srv.cfg.MemberID
	record := func(key []byte) {
		t.Helper()
		if err := w.state.AdmitMember(t.Context(), identity.Member{ID: self, Address: "m1:1", Key: key}); err != nil {
			t.Fatal(err)
		}
	}
	record(mine)
	if said := w.srv.keyTrouble(); len(said) > 0 {
		t.Errorf("nothing is wrong, and it says %q", said)
	}
	record(earlier)
	if said := w.srv.keyTrouble(); len(said) != 1 || !strings.Contains(said[0], "countersign cluster remove "+self) {
		t.Errorf("it says %q", said)
	}
}

// Whoever has the folder of an earlier member of a name can sign certificates for it. Where it is known who bears the name now they
// are worth nothing.
func TestEarlierMemberOfThatName(t *testing.T) {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	own, _ := bareMember(t, "a")
	leaf, err := x509.ParseCertificate(own.Certificate[0])
	if err != nil {
		t.Fatal(err)
	}
	_, successor := bareMember(t, "a")
	for _, strict := range []bool{false, true} {
		c := TLSConfig{TrustDomain: td, MemberKeys: func(string) ([][]byte, bool) { return [][]byte{successor}, strict }}
		if _, known, err := c.byLastingKey(leaf); known || (err != nil) != strict {
			t.Errorf("strict %t: known %t, %v", strict, known, err)
		}
	}
}
