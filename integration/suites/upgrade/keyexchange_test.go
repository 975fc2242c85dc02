//go:build integration

package upgrade

import (
	"crypto/tls"
	"path/filepath"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/testing/tlstap"
)

// TestSkewKeyExchange pairs proxies of this release and of the last, with and without FIPS mode and the post-quantum
// key exchange. Each ClientHello arrives in segments.
func TestSkewKeyExchange(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	type end struct{ bin, godebug, postQuantum string }
	released := harness.BuildRelease(t, harness.LastCommit)
	current, off := end{harness.Bin, "", ""}, end{harness.Bin, "", "false"}
	fips, fipsOff := end{harness.Bin, "fips140=only", ""}, end{harness.Bin, "fips140=only", "false"}
	old, oldFIPS := end{released, "", ""}, end{released, "fips140=only", ""}
	hybrid, classical := tlstap.Handshake{Group: tls.X25519MLKEM768}, tlstap.Handshake{Group: tls.X25519}

	w := harness.NewAccessWorld(t, 1, "")
	w.Rule("web", "db", "--allow")
	start := func(e end, name, direction, target string) *harness.ProxyProcess {
		p := &harness.ProxyProcess{Address: harness.FreeAddress(t), Health: harness.FreeAddress(t)}
		env := append(w.EnvOf(name), "GODEBUG="+e.godebug, "COUNTERSIGN_POST_QUANTUM="+e.postQuantum)
		p.Process = w.Launch(name, env, filepath.Join(e.bin, "countersign-agent"), "proxy",
			direction, p.Address+"="+target, "--health", p.Health, "--same-user")
		w.AwaitReady(p.Process, p.Health)
		return p
	}
	for _, c := range []struct {
		from, to end
		want     tlstap.Handshake
	}{
		{current, current, hybrid},
		{current, old, hybrid},
		{old, current, hybrid},
		{end{released, "", "false"}, current, classical},
		{off, current, classical},
		{current, off, classical},
		{fips, fips, hybrid},
		{end{harness.Bin, "fips140=on", ""}, current, hybrid},
		{current, fips, hybrid},
		{fips, oldFIPS, hybrid},
		{oldFIPS, fips, hybrid},
		{fipsOff, fips, tlstap.Handshake{Group: tls.CurveP256}},
		{fips, fipsOff, tlstap.Handshake{Group: tls.CurveP256, Retried: true}},
	} {
		in := start(c.to, "db", "--inbound", w.EchoProgram())
		tap := tlstap.Start(t, in.Address)
		out := start(c.from, "web", "--outbound", tap.Address+","+w.IDOf("db"))
		for _, c.want.Resumed = range []bool{false, true} {
			if err := out.Call(); err != nil || tap.Last() != c.want {
				t.Errorf("from %v to %v: got the handshake %+v and the error %v, want %+v",
					c.from, c.to, tap.Last(), err, c.want)
			}
		}
		out.Stop()
		in.Stop()
	}
}
