package server_test

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"countersign.io/countersign/agent"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// The files of a running agent change, and the checks that a member runs for another one follow them.
func TestCheckJudgesTheCertificateOnDisk(t *testing.T) {
	pki, roots := servertest.NewUpstream(t), x509.NewCertPool()
	roots.AddCert(pki.Root)
	w := world.New(t, func(c *server.Config) {
		c.NodeVerifiers = []node.Verifier{node.X509PopVerifier{Roots: roots}}
	}).Start(t)
	key, _ := servertest.NewKey(t)
	var onDisk atomic.Pointer[[]byte]
	install := func(left time.Duration) {
		der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
			Subject:   pkix.Name{CommonName: "db-1"},
			NotBefore: time.Now().Add(-2 * time.Hour), NotAfter: time.Now().Add(left),
		}, pki.Root, key.Public(), pki.Key)
		w.State.Must(err)
		onDisk.Store(&der)
	}
	install(time.Hour)
	a, err := agent.New(agent.Config{
		TrustDomain: w.TD, Servers: []string{w.Port.Addr().String()},
		Roots: func() ([][]byte, error) { return w.State.Bundle().X509, nil },
		Credential: agent.X509Pop(func() ([][]byte, crypto.Signer, error) {
			if der := onDisk.Load(); der != nil {
				return [][]byte{*der}, key, nil
			}
			return nil, nil, os.ErrPermission
		}),
	})
	w.State.Must(err)
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- a.Run(ctx) }()
	defer func() {
		stop()
		<-ended
	}()
	servertest.Eventually(t, "the agent is connected", func() bool { return a.Ready() == nil })

	finds := func(words string) {
		t.Helper()
		servertest.Eventually(t, "the check finds: "+words, func() bool {
			x := checks.Report{Now: time.Now()}
			for _, c := range w.Server.ChecksForOtherMember() {
				if c.Name == "attestation" {
					c.Run(ctx, &x)
				}
			}
			if len(x.Findings) == 0 {
				return words == "nothing"
			}
			return strings.Contains(x.Findings[0].What, words)
		})
	}
	finds("nothing")
	install(-time.Hour)
	finds("has expired")
	onDisk.Store(nil)
	finds(os.ErrPermission.Error())
	install(time.Hour)
	finds("nothing")
}
