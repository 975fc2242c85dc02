//go:build integration

package integration

import (
	"crypto/tls"
	"io"
	"testing"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
)

// keptSVID is a program that never renews its SVID. It calls, and it returns what it gets at address.
type keptSVID struct {
	address string
	client  *tls.Config
}

func (w *accessWorld) keep(svid *x509svid.SVID) keptSVID {
	roots := x509bundle.FromX509Authorities(svid.ID.TrustDomain(), w.bundleRoots())
	l, err := tls.Listen("tcp", "127.0.0.1:0", tlsconfig.MTLSServerConfig(svid, roots, tlsconfig.AuthorizeAny()))
	w.must(err)
	w.t.Cleanup(func() { l.Close() })
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go func() { _, _ = io.Copy(c, c); c.Close() }()
		}
	}()
	return keptSVID{l.Addr().String(), tlsconfig.MTLSClientConfig(svid, roots, tlsconfig.AuthorizeAny())}
}

func (k keptSVID) call(in *proxyProcess) error {
	c, err := tls.Dial("tcp", in.address, k.client)
	if err != nil {
		return err
	}
	defer c.Close()
	return echoOn(c)
}

// TestAccessRevokedBelowUpstream: the root stays in the bundle, so only the members' list tells proxies of a
// revocation.
func TestAccessRevokedBelowUpstream(t *testing.T) {
	t.Parallel()
	w := newAccessWorld(t, 1, newCompanyPKI(t).yaml())
	w.createEntry(append(uidSelectors(), "--id", w.idOf("job"))...)
	w.rule("job", "job", "--allow")
	proxyOf := func(direction, target string) *proxyProcess {
		return w.proxyOf("job", direction, target, "--id", w.idOf("job"))
	}
	proxyTo := func(k keptSVID) *proxyProcess { return proxyOf("--outbound", k.address+","+w.idOf("job")) }

	retired := w.keep(x509Of(t, w.ctx, w.node))
	toRetired := w.hold(proxyTo(retired))
	w.admin("bundle", "rotate", "--use-deadline", "1s", "--watch")

	w.node = w.agent() // it has no SVIDs of the first authority
	compromised := w.keep(x509Of(t, w.ctx, w.node))
	toCompromised := w.hold(proxyTo(compromised))
	w.must(compromised.call(proxyOf("--inbound", w.echoProgram())))
	w.admin("authority", "taint", "--now", "--use-deadline", "5s", "--watch")
	w.awaitCut(toCompromised)
	w.must(echoOn(toRetired))

	newProxiesRefuse := func(when string) {
		t.Helper()
		w.isRefused(proxyTo(compromised), when)
		w.must(proxyTo(retired).call())
		in := proxyOf("--inbound", w.echoProgram())
		if w.must(retired.call(in)); compromised.call(in) == nil {
			t.Fatalf("a caller under the revoked authority got in %s", when)
		}
	}
	newProxiesRefuse("after the revocation")
	w.node = w.agent()
	newProxiesRefuse("with an agent that never saw the taint")
	w.node.Stop()
	w.Members[0].Kill()
	w.must(w.LaunchAgent(w.node))
	newProxiesRefuse("after the agent's restart without a member")
}
