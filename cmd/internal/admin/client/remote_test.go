package client

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"strings"
	"testing"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/adminconn"
	"countersign.io/countersign/cmd/internal/admin/client/clienttest"
	"countersign.io/countersign/cmd/internal/admin/contexts"
	"countersign.io/countersign/identity"
)

func TestHungMemberDoesNotHoldUpTheNext(t *testing.T) {
	d := clienttest.NewDomain(t, "example.org")
	hung, err := net.Listen("tcp", "127.0.0.1:0") // the kernel accepts, as for a stopped process
	if err != nil {
		t.Fatal(err)
	}
	defer hung.Close()
	well := clienttest.StartMember(t, d, "well", "127.0.0.1:0")
	target := Target{
		Members: []string{hung.Addr().String(), well.Address}, SVID: d.Write(t, d.SVID(t, "/ops/alice"), d.Root),
	}
	ctx, cancel := context.WithTimeout(t.Context(), adminconn.DialTime) // the first attempt alone would use it up
	defer cancel()
	l, err := target.Dial(ctx)
	if err != nil {
		t.Fatalf("got %v, want a connection to the second member", err)
	}
	defer l.Close()
	if l.where != well.Address {
		t.Errorf("connected to %s, want %s", l.where, well.Address)
	}
}

func TestEveryFailedMemberIsNamed(t *testing.T) {
	d, other := clienttest.NewDomain(t, "example.org"), clienttest.NewDomain(t, "other.example")
	target := Target{SVID: d.Write(t, d.SVID(t, "/ops/alice"), d.Root)}
	for range 2 {
		target.Members = append(target.Members, clienttest.StartMember(t, other, "foreign", "127.0.0.1:0").Address)
	}
	_, err := target.Dial(t.Context())
	for _, address := range target.Members {
		if err == nil || !strings.Contains(err.Error(), address) {
			t.Errorf("got %v, want an error that names %s", err, address)
		}
	}
}

// startRejectingMember accepts no client's certificate, as after the revocation of their root.
func startRejectingMember(t *testing.T, d *clienttest.Domain) (address string) {
	cert, err := d.CA.MemberCertificate()
	if err != nil {
		t.Fatal(err)
	}
	l, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{
		Certificates: []tls.Certificate{*cert}, NextProtos: []string{api.ALPNAdmin},
		ClientAuth:       tls.RequireAnyClientCert,
		VerifyConnection: func(tls.ConnectionState) error { return errors.New("the root is gone") },
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			_ = conn.(*tls.Conn).Handshake()
			conn.Close()
		}
	}()
	return l.Addr().String()
}

func TestSessionWithoutItsRootIsToldToLogIn(t *testing.T) {
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	d, replaced := clienttest.NewDomain(t, "example.org"), clienttest.NewDomain(t, "example.org")
	svid := d.SVID(t, "/ops/alice")
	key, err := x509.MarshalPKCS8PrivateKey(svid.PrivateKey)
	if err != nil {
		t.Fatal(err)
	}
	ask := func(member string) error {
		err := contexts.Save(&contexts.Context{
			Name: "prod", Members: []string{member}, Roots: [][]byte{d.Root}, Chain: svid.Certificate, Key: key,
		})
		if err != nil {
			t.Fatal(err)
		}
		l, err := Target{Context: "prod"}.Dial(t.Context())
		if err != nil {
			return err
		}
		defer l.Close()
		_, err = adminv1.NewAdminClient(l.Conn).Status(t.Context(), &adminv1.Empty{})
		return l.Explain(err)
	}

	if err := ask(clienttest.StartMember(t, d, "well", "127.0.0.1:0").Address); err != nil {
		t.Errorf("got %v from a member that trusts the session, want no error", err)
	}
	for member, want := range map[string]string{
		startRejectingMember(t, d):        "login --context prod`",
		startRejectingMember(t, replaced): "login --context prod --ca-pin",
	} {
		for range 50 { // the first write races with the member's alert
			err := ask(member)
			if !errors.Is(err, identity.ErrUnauthenticated) || !strings.Contains(err.Error(), want) {
				t.Fatalf("got %v, want the advice %q", err, want)
			}
		}
	}
}
