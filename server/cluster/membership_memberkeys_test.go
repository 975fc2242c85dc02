package cluster_test

import (
	"crypto/tls"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/mtls"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// Members recognize each other by their lasting keys even with invalid certificates. That holds only for members, and
// only on raft connections.
func TestMembersKnowEachOtherByKeys(t *testing.T) {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	a, keyA := servertest.BareMember(t, "a")
	b, keyB := servertest.BareMember(t, "b")
	other, _ := servertest.BareMember(t, "b") // says that it is b
	keys := map[string][]byte{"a": keyA, "b": keyB}
	strict := false
	conf := func(own *tls.Certificate, keys map[string][]byte) mtls.Config {
		return mtls.Config{
			TrustDomain: td, Certificate: func() (*tls.Certificate, error) { return own, nil },
			Bundle: func() *identity.Bundle { return &identity.Bundle{TrustDomain: td} },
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
		client, server mtls.Config
		id             string
		alpn           string
		says           string // by either side; empty: both are content
	}{
		"both on record":          {client: conf(a, keys), server: conf(b, keys), id: "b"},
		"whoever answers":         {client: conf(a, keys), server: conf(b, keys)},
		"another than was looked": {client: conf(a, keys), server: conf(b, keys), id: "c", says: "not the member"},
		"another's key, client":   {client: conf(other, keys), server: conf(a, keys), id: "a", says: "certificate"},
		"another's key, server": {
			client: conf(a, keys), server: conf(other, keys), id: "b", says: "does not know the peer's persistent key",
		},
		"client not on record": {
			client: conf(a, keys), server: conf(b, map[string][]byte{"b": keyB}), id: "b", says: "certificate",
		},
		"server not on record": {
			client: conf(a, map[string][]byte{"a": keyA}), server: conf(b, keys), id: "b",
			says: "PersistentVolumeClaim on Kubernetes. First run: `countersign cluster remove b`",
		},
		"for another protocol": {
			client: conf(a, keys), server: conf(b, keys), id: "b", alpn: rpc.ALPN, says: "certificate",
		},
		"for admins": {client: conf(a, keys), server: conf(b, keys), id: "b", alpn: api.ALPNAdmin, says: "certificate"},
	} {
		t.Run(name, func(t *testing.T) {
			client := mtls.Member(row.client, row.id)
			if row.alpn != "" {
				client.NextProtos = []string{row.alpn}
			}
			errC, errS := shake(client, mtls.Server(row.server))
			if row.says == "" && (errC != nil || errS != nil) {
				t.Errorf("client: %v; server: %v", errC, errS)
			}
			if row.says != "" &&
				(errC == nil ||
					!strings.Contains(errC.Error(), row.says) && !strings.Contains(errS.Error(), row.says)) {
				t.Errorf("client: %v; server: %v; want %q", errC, errS, row.says)
			}
		})
	}
}

// A key is recorded once. A member that lost its key gets advice, and a single member replaces the record itself.
func TestMemberKeysOnRecord(t *testing.T) {
	_, mine := servertest.BareMember(t, "m1")
	w := world.New(t, func(c *server.Config) { c.Key = mine })
	_, earlier := servertest.BareMember(t, "m1")
	self := w.Config.MemberID
	record := func(key []byte) {
		t.Helper()
		m := identity.Member{ID: self, Address: "m1:1", Key: key}
		if err := w.State.AdmitMember(t.Context(), m, time.Now()); err != nil {
			t.Fatal(err)
		}
	}
	record(mine)
	if said := w.Services.Membership.KeyTrouble(); len(said) > 0 {
		t.Errorf("nothing is wrong, and it says %q", said)
	}
	record(earlier)
	if said := w.Services.Membership.KeyTrouble(); len(said) != 1 ||
		!strings.Contains(said[0], "countersign cluster remove "+self) ||
		!strings.Contains(said[0], "empty data_dir") || !strings.Contains(said[0], "PersistentVolumeClaim") {
		t.Errorf("it says %q, want the steps for a machine and for a pod", said)
	}
}
