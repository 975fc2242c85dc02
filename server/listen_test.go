package server_test

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/mtls"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// wantClosed reads until the other side hangs up.
func wantClosed(t *testing.T, c net.Conn) {
	t.Helper()
	c.SetDeadline(time.Now().Add(servertest.Deadline))
	if _, err := io.Copy(io.Discard, c); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatal("the connection stays open")
	}
}

func TestALPNSplits(t *testing.T) {
	w := world.New(t).Start(t)
	_, agentCert := w.Agent(t, "a1", "")
	memberCert := w.Certificate(t, "/countersign/member/m1")
	for _, tc := range []struct {
		name string
		cert *tls.Certificate
		alpn []string
	}{
		{"no ALPN", memberCert, nil},
		{"an unknown protocol", memberCert, []string{"http/1.1"}},
		{"raft without a certificate", nil, []string{api.ALPNRaft}},
		{"raft by an agent", agentCert, []string{api.ALPNRaft}},
		{"raft by a workload", w.Certificate(t, "/x"), []string{api.ALPNRaft}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			c, err := tls.Dial("tcp", w.Port.Addr().String(), w.TlsClient(t, tc.cert, tc.alpn...))
			if err != nil {
				return // refused in the handshake
			}
			defer c.Close()
			wantClosed(t, c)
		})
	}
	t.Run("raft by a member", func(t *testing.T) {
		c, err := tls.Dial("tcp", w.Port.Addr().String(), mtls.Member(mtls.Config{
			TrustDomain: w.TD, Certificate: w.CA.MemberCertificate, Bundle: w.State.Bundle,
		}, "m1"))
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		fmt.Fprint(c, "R")
		other := <-w.Raft
		defer other.Close()
		b := make([]byte, 1)
		if _, err := io.ReadFull(other, b); err != nil || b[0] != 'R' {
			t.Fatalf("read %q, error %v", b, err)
		}
	})
	if len(w.Raft) != 0 {
		t.Error("somebody else got through to raft")
	}
}

func TestCertificatesThatAreRefused(t *testing.T) {
	w, other := world.New(t).Start(t), world.New(t).Start(t)
	_, good := w.Agent(t, "a1", "")
	_, foreign := other.Agent(t, "a1", "") // the same trust domain's name, another key
	root, err := x509.ParseCertificate(w.State.Bundle().X509[0])
	if err != nil {
		t.Fatal(err)
	}
	for name, cert := range map[string]*tls.Certificate{
		"of another CA":     foreign,
		"with another key":  {Certificate: good.Certificate, PrivateKey: foreign.PrivateKey},
		"the CA's own":      {Certificate: [][]byte{root.Raw}, PrivateKey: good.PrivateKey},
		"without its chain": {Certificate: good.Certificate[:1], PrivateKey: good.PrivateKey},
	} {
		t.Run(name, func(t *testing.T) {
			c, err := tls.Dial("tcp", w.Port.Addr().String(), w.TlsClient(t, cert, "h2"))
			if err == nil {
				defer c.Close()
				c.SetDeadline(time.Now().Add(servertest.Deadline))
				if _, err = c.Read(make([]byte, 1)); err == nil {
					t.Fatal("accepted") // a TLS 1.3 client learns of the refusal at its first read
				}
			}
			if errors.Is(err, os.ErrDeadlineExceeded) {
				t.Fatal("accepted")
			}
		})
	}
	t.Run("TLS 1.2", func(t *testing.T) {
		conf := w.TlsClient(t, good, "h2")
		conf.MaxVersion = tls.VersionTLS12
		if c, err := tls.Dial("tcp", w.Port.Addr().String(), conf); err == nil {
			c.Close()
			t.Fatal("accepted")
		}
	})
}

func TestPlainGarbage(t *testing.T) {
	w := world.New(t).Start(t)
	for name, b := range map[string][]byte{
		"zeros": make([]byte, 4096), "HTTP": []byte("GET / HTTP/1.1\r\nHost: x\r\n\r\n"),
		"HTTP/2":        []byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
		"a huge record": append([]byte{22, 3, 1, 0xff, 0xff}, bytes.Repeat([]byte{1}, 1<<17)...),
	} {
		t.Run(name, func(t *testing.T) {
			c, err := net.Dial("tcp", w.Port.Addr().String())
			if err != nil {
				t.Fatal(err)
			}
			defer c.Close()
			go c.Write(b)
			wantClosed(t, c)
		})
	}
	if err := world.Try(t, w.Dial(t, nil), world.ServedRPC{Method: "/grpc.health.v1.Health/Check"}); err != nil {
		t.Fatalf("afterwards nobody is served: %v", err)
	}
}

func TestPinnedTLS(t *testing.T) {
	w, other := world.New(t).Start(t), world.New(t).Start(t)
	pinOf := func(w *world.World) string {
		root, err := x509.ParseCertificate(w.State.Bundle().X509[0])
		if err != nil {
			t.Fatal(err)
		}
		return node.Pin(root.RawSubjectPublicKeyInfo)
	}
	dial := func(pin string, td string) error {
		conf, err := mtls.Pinned(pin, w.TD)
		if err != nil {
			return err
		}
		c, err := tls.Dial("tcp", w.Port.Addr().String(), conf)
		if err == nil {
			c.Close()
		}
		return err
	}
	if err := dial(pinOf(w), "example.org"); err != nil {
		t.Fatal(err)
	}
	if err := dial(pinOf(other), "example.org"); err == nil || !strings.Contains(err.Error(), "CA pin") {
		t.Fatalf("error %v: another cluster's pin must not do", err)
	}
	if err := dial("sha256:00", "example.org"); !errors.Is(err, identity.ErrInvalid) {
		t.Fatalf("error %v: want a malformed pin refused", err)
	}
	// A chain whose pinned root is only an ornament: the leaf is another CA's.
	mine, err := w.CA.MemberCertificate()
	if err != nil {
		t.Fatal(err)
	}
	forged, err := other.CA.MemberCertificate()
	if err != nil {
		t.Fatal(err)
	}
	pinned, err := mtls.Pinned(pinOf(w), w.TD)
	if err != nil {
		t.Fatal(err)
	}
	chain := append(append([][]byte{}, forged.Certificate...), mine.Certificate[len(mine.Certificate)-1])
	if err := pinned.VerifyPeerCertificate(chain, nil); err == nil {
		t.Fatal("accepted a leaf of another CA next to the pinned root")
	}
	// An agent must not pass for a member.
	_, cert := w.Agent(t, "a1", "")
	if err := pinned.VerifyPeerCertificate(append(append([][]byte{}, cert.Certificate...),
		mine.Certificate[len(mine.Certificate)-1]), nil); err == nil || !strings.Contains(err.Error(), "not a member") {
		t.Fatalf("error %v: want an agent refused", err)
	}
}

func TestMemberTLSWantsAMember(t *testing.T) {
	w := world.New(t).Start(t)
	conf := mtls.Config{TrustDomain: w.TD, Certificate: w.CA.MemberCertificate, Bundle: w.State.Bundle}
	if c, err := tls.Dial("tcp", w.Port.Addr().String(), mtls.Member(conf, "m2")); err == nil {
		c.Close()
		t.Fatal("m1 passed for m2")
	}
	_, cert := w.Agent(t, "a1", "")
	l, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{
		Certificates: []tls.Certificate{*cert}, NextProtos: []string{api.ALPNRaft},
	})
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			c.(*tls.Conn).Handshake()
			c.Close()
		}
	}()
	if c, err := tls.Dial("tcp", l.Addr().String(), mtls.Member(conf, "")); err == nil ||
		!strings.Contains(err.Error(), "not a member") {
		if c != nil {
			c.Close()
		}
		t.Fatalf("error %v: want an agent refused", err)
	}
}

func TestGuestMessagesAreSmall(t *testing.T) {
	w := world.New(t).Start(t)
	conn := w.Dial(t, nil)
	_, err := attestBig(t, conn)
	servertest.WantCode(t, err, codes.ResourceExhausted)
}

func attestBig(t *testing.T, conn *grpc.ClientConn) (*nodev1.AgentSVID, error) {
	_, pub := servertest.NewKey(t)
	return world.Attest(t, conn, &nodev1.AttestRequest_Begin{
		PublicKey: pub, Evidence: &nodev1.AttestRequest_Begin_KubeToken{KubeToken: strings.Repeat("a", 1<<20)},
	})
}
