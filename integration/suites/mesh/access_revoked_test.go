//go:build integration

package mesh

import (
	"crypto/tls"
	"io"
	"testing"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/integration/internal/harness"
)

// keptSVID is a program that never renews its SVID. It calls, and it returns what it gets at address.
type keptSVID struct {
	address string
	client  *tls.Config
}

func keep(w *harness.AccessWorld, svid *x509svid.SVID) keptSVID {
	roots := x509bundle.FromX509Authorities(svid.ID.TrustDomain(), w.BundleRoots())
	l, err := tls.Listen("tcp", "127.0.0.1:0", tlsconfig.MTLSServerConfig(svid, roots, tlsconfig.AuthorizeAny()))
	w.Must(err)
	w.T.Cleanup(func() { l.Close() })
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go func() { _, _ = io.Copy(c, c); c.Close() }()
		}
	}()
	return keptSVID{l.Addr().String(), tlsconfig.MTLSClientConfig(svid, roots, tlsconfig.AuthorizeAny())}
}

func (k keptSVID) call(in *harness.ProxyProcess) error {
	c, err := tls.Dial("tcp", in.Address, k.client)
	if err != nil {
		return err
	}
	defer c.Close()
	return harness.EchoOn(c)
}

// TestAccessRevokedBelowUpstream: the root stays in the bundle, so only the members' list tells proxies of a
// revocation.
func TestAccessRevokedBelowUpstream(t *testing.T) {
	t.Parallel()
	w := harness.NewAccessWorld(t, 1, harness.NewCompanyPKI(t).YAML())
	w.CreateEntry(append(harness.UIDSelectors(), "--id", w.IDOf("job"))...)
	w.Rule("job", "job", "--allow")
	proxyOf := func(direction, target string) *harness.ProxyProcess {
		return w.ProxyOf("job", direction, target, "--id", w.IDOf("job"))
	}
	proxyTo := func(k keptSVID) *harness.ProxyProcess { return proxyOf("--outbound", k.address+","+w.IDOf("job")) }

	retired := keep(w, harness.X509Of(t, w.Ctx, w.Node))
	toRetired := w.Hold(proxyTo(retired))
	w.MustAdmin("bundle", "rotate", "--use-deadline", "1s", "--watch")

	w.Node = w.Agent() // it has no SVIDs of the first authority
	compromised := keep(w, harness.X509Of(t, w.Ctx, w.Node))
	toCompromised := w.Hold(proxyTo(compromised))
	w.Must(compromised.call(proxyOf("--inbound", w.EchoProgram())))
	// The routine rotation has cut nobody off.
	w.Must(harness.EchoOn(toRetired))
	w.Must(proxyTo(retired).Call())
	w.Must(retired.call(proxyOf("--inbound", w.EchoProgram())))

	// A taint ends the earlier authority too, because the same members held its key.
	w.MustAdmin("authority", "taint", "--now", "--use-deadline", "5s", "--watch")
	w.AwaitCut(toCompromised)
	w.AwaitCut(toRetired)
	current := keep(w, harness.X509Of(t, w.Ctx, w.Node))

	newProxiesRefuse := func(when string) {
		t.Helper()
		w.IsRefused(proxyTo(compromised), when)
		w.IsRefused(proxyTo(retired), when)
		w.Must(proxyTo(current).Call())
		in := proxyOf("--inbound", w.EchoProgram())
		w.Must(current.call(in))
		if compromised.call(in) == nil || retired.call(in) == nil {
			t.Fatalf("a caller under a revoked authority got in %s", when)
		}
	}
	newProxiesRefuse("after the revocation")
	w.Node = w.Agent()
	newProxiesRefuse("with an agent that never saw the taint")
	w.Node.Stop()
	w.Members[0].Kill()
	w.Must(w.LaunchAgent(w.Node))
	newProxiesRefuse("after the agent's restart without a member")
}
