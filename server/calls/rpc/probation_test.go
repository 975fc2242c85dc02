package rpc

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/api"
)

const someAgent = "/countersign/agent/join/a"

// onProbation makes a connection with api.ALPNAttest, and returns both ends. Nothing may serve the port's agents.
func (w *world) onProbation(t *testing.T, cert *tls.Certificate) (*tls.Conn, *conn) {
	t.Helper()
	ours, theirs := net.Pipe()
	t.Cleanup(func() { ours.Close(); theirs.Close() })
	go w.port.handshake(t.Context(), w.port.admit(ours))
	client := tls.Client(theirs, w.tlsClient(t, cert, api.ALPNAttest, ALPN))
	if err := client.Handshake(); err != nil {
		t.Fatal(err)
	}
	c, err := w.port.Agents().Accept()
	if err != nil {
		t.Fatal(err)
	}
	go io.Copy(io.Discard, client) // or closing would wait for a reader
	return client, c.(*conn)
}

func chainOf(c *tls.Certificate) [][]byte { return [][]byte{c.Certificate[0], c.Certificate[0]} }

func (w *world) wantCounts(t *testing.T, strangers, known int) {
	t.Helper()
	if s, k := w.port.Counts(); s != strangers || k != known {
		t.Errorf("%d strangers and %d agents, want %d and %d", s, k, strangers, known)
	}
}

func TestProbationEndsOnlyWithTheProvedKey(t *testing.T) {
	w := newWorldOn(t, ListenConfig{MaxPerAgent: 1})
	cert, member := w.certificate(t, someAgent), w.certificate(t, "/countersign/member/m2")
	_, c := w.onProbation(t, cert)
	if c.caller.Kind != Guest || !c.caller.ID.IsZero() || c.caller.Chain != nil {
		t.Fatalf("an unverified certificate makes the caller %+v", c.caller)
	}
	if c.caller.BecomeAgent(chainOf(w.certificate(t, someAgent)), "x") {
		t.Error("it became an agent by an SVID for another key")
	}
	w.wantCounts(t, 1, 0)
	if !c.caller.BecomeAgent(chainOf(cert), "x") || c.caller.probation.passedAs().ID.Path() != someAgent {
		t.Fatal("it did not become an agent")
	}
	w.wantCounts(t, 0, 1)

	_, second := w.onProbation(t, cert)
	if second.caller.BecomeAgent(chainOf(cert), "x") {
		t.Error("the agent has more connections than its share")
	}
	c.Close()
	if second.Close(); second.caller.BecomeAgent(chainOf(cert), "x") {
		t.Error("a closed connection became an agent's")
	}
	_, third := w.onProbation(t, member)
	if third.caller.BecomeAgent(chainOf(member), "x") {
		t.Error("it became a member")
	}
	third.Close()
	w.wantCounts(t, 0, 0)
	if (Caller{Kind: Guest}).BecomeAgent(chainOf(cert), "x") {
		t.Error("an ordinary guest became an agent")
	}
}

func TestProbationIsBounded(t *testing.T) {
	for name, passes := range map[string]bool{"on probation": false, "as an agent": true} {
		w := newWorld(t)
		begin := func(t *testing.T) (*tls.Conn, *conn) {
			var err error
			if w.port, err = NewListener(w.port.cfg); err != nil { // its channels must be the bubble's
				t.Fatal(err)
			}
			cert := w.certificate(t, someAgent)
			client, c := w.onProbation(t, cert)
			if passes && !c.caller.BecomeAgent(chainOf(cert), "x") {
				t.Fatal("it did not become an agent")
			}
			return client, c
		}
		t.Run(name+"/bytes", func(t *testing.T) {
			client, c := begin(t)
			defer c.Close()
			go client.Write(make([]byte, MaxGuestMessage+1))
			if _, err := io.CopyN(io.Discard, c, MaxGuestMessage+1); (err == nil) != passes {
				t.Errorf("reading more than a guest may send: %v", err)
			}
		})
		t.Run(name+"/time", func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				_, c := begin(t)
				defer c.Close()
				time.Sleep(probationTime + time.Second)
				if _, err := c.Write([]byte{0}); (err == nil) != passes {
					t.Errorf("writing after the time to attest: %v", err)
				}
			})
		})
	}
}

func TestAttestingShowsOneP256Key(t *testing.T) {
	w := newWorld(t).start(t)
	public, key, _ := ed25519.GenerateKey(rand.Reader)
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, public, key)
	if err != nil {
		t.Fatal(err)
	}
	long := w.certificate(t, someAgent)
	long.Certificate = chainOf(long)
	for name, cert := range map[string]*tls.Certificate{
		"none": nil, "a chain": long, "another kind of key": {Certificate: [][]byte{der}, PrivateKey: key},
		"not its key": {Certificate: long.Certificate[:1], PrivateKey: w.certificate(t, someAgent).PrivateKey},
	} {
		c, err := tls.Dial("tcp", w.port.Addr().String(), w.tlsClient(t, cert, api.ALPNAttest))
		if err == nil {
			c.SetDeadline(time.Now().Add(deadline))
			_, err = c.Read(make([]byte, 1)) // gRPC would send its settings
			c.Close()
		}
		if err == nil {
			t.Errorf("%s: the connection is served", name)
		}
	}
}
