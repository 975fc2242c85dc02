package proxy

import (
	"crypto/tls"
	"io"
	"net"
	"os"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"

	"countersign.io/countersign/internal/keys/fips/fipstest"
	"countersign.io/countersign/internal/testing/tlstap"
	"countersign.io/countersign/mesh"
)

func echoAll(l net.Listener) {
	for c, err := l.Accept(); err == nil; c, err = l.Accept() {
		go func() {
			defer c.Close()
			_, _ = io.Copy(c, c)
		}()
	}
}

// wantHandshakes makes two calls through an outbound proxy, of which the second must resume the first one's session.
func wantHandshakes(t *testing.T, from *running, tap *tlstap.Tap, want tlstap.Handshake) {
	t.Helper()
	for _, want.Resumed = range []bool{false, true} {
		c := from.dial()
		pass(t, c, c, "hello")
		if got := tap.Last(); got != want {
			t.Errorf("the handshake was %+v, want %+v", got, want)
		}
	}
}

// wantKeyExchange tries each way between two proxies, with a ClientHello that arrives in segments.
func wantKeyExchange(t *testing.T, group tls.CurveID) {
	t.Run("between machines", func(t *testing.T) {
		w := newWorld(t)
		go echoAll(w.program)
		tap := tlstap.Start(t, w.address)
		wantHandshakes(t, w.callerOf(tap.Address, db, Limits{}), tap, tlstap.Handshake{Group: group})
	})
	for name, way := range map[string]struct{ strict, gateway bool }{
		"to a permissive pod":                   {},
		"to a strict pod":                       {strict: true},
		"through a gateway to a permissive pod": {gateway: true},
		"through a gateway to a strict pod":     {strict: true, gateway: true},
	} {
		t.Run(name, func(t *testing.T) {
			pod, directory := newPod(t, "", Limits{})
			directory.edit(func() { directory.inMesh = true })
			pod.SetStrict(way.strict)
			go echoAll(pod.program)
			target, answer := pod.address, &Destination{Kind: KindMesh, IDs: []string{db}}
			if way.gateway {
				target, answer.ServerName = startGateway(t, target), "5432.db.shop."+mesh.ServerName
			}
			tap := tlstap.Start(t, target)
			source, k := newSource(t, pod.ca, "")
			k.set(tap.Address, answer)
			wantHandshakes(t, source.running, tap, tlstap.Handshake{Group: group})
		})
	}
}

// wantFallback calls a server that knows only the key exchange want.Group.
func wantFallback(t *testing.T, want tlstap.Handshake) {
	t.Helper()
	w := newWorld(t)
	cfg := tlsconfig.MTLSServerConfig(w.ca.issue(db), bundles(w.ca), tlsconfig.AuthorizeAny())
	cfg.CurvePreferences = []tls.CurveID{want.Group}
	go echoAll(tls.NewListener(w.program, cfg))
	tap := tlstap.Start(t, w.program.Addr().String())
	wantHandshakes(t, w.callerOf(tap.Address, db, Limits{}), tap, want)
}

func TestKeyExchangeIsPostQuantum(t *testing.T) {
	t.Parallel()
	wantKeyExchange(t, tls.X25519MLKEM768)
}

func TestKeyExchangeWithAClassicalServer(t *testing.T) {
	t.Parallel()
	wantFallback(t, tlstap.Handshake{Group: tls.X25519})
	wantFallback(t, tlstap.Handshake{Group: tls.CurveP256, Retried: true})
}

func TestKeyExchangeWithPostQuantumOff(t *testing.T) {
	t.Setenv(mesh.PostQuantumVariable, "false")
	wantKeyExchange(t, tls.X25519)
}

func TestKeyExchangeIsClassicalIfEitherEndSaysSo(t *testing.T) {
	for _, c := range []struct {
		caller, destination string
		want                tls.CurveID
	}{{"false", "true", tls.X25519}, {"true", "false", tls.X25519}, {"true", "true", tls.X25519MLKEM768}} {
		t.Run(c.caller+" to "+c.destination, func(t *testing.T) {
			t.Setenv(mesh.PostQuantumVariable, c.destination)
			w := newWorld(t)
			go echoAll(w.program)
			tap := tlstap.Start(t, w.address)
			t.Setenv(mesh.PostQuantumVariable, c.caller)
			wantHandshakes(t, w.callerOf(tap.Address, db, Limits{}), tap, tlstap.Handshake{Group: c.want})
		})
	}
}

func TestKeyExchangeStaysApprovedWithPostQuantumOff(t *testing.T) {
	t.Setenv(mesh.PostQuantumVariable, "false")
	if fipstest.Strict(t) {
		wantKeyExchange(t, tls.CurveP256)
	}
}

func TestKeyExchangeSettingIsChecked(t *testing.T) {
	t.Setenv(mesh.PostQuantumVariable, "off")
	if _, err := New(Config{}); err == nil || !strings.Contains(err.Error(), mesh.PostQuantumVariable) {
		t.Errorf("got the error %v, want one that names %s", err, mesh.PostQuantumVariable)
	}
}

func TestKeyExchangeHint(t *testing.T) {
	on, off := &Proxy{}, &Proxy{keyExchanges: []tls.CurveID{tls.X25519}}
	if got := on.largeHelloHint(os.ErrDeadlineExceeded); !strings.Contains(got, "cryptography.md") {
		t.Errorf("after a timeout the hint is %q, want one that names the manual's page", got)
	}
	if got := off.largeHelloHint(os.ErrDeadlineExceeded) + on.largeHelloHint(errBadSVID); got != "" {
		t.Errorf("with a small ClientHello or another error the hint is %q, want none", got)
	}
}

// The benchmark and docs/reference/cryptography.md use this setting of Go's. Change them if a later Go drops it.
func TestKeyExchangeFollowsGODEBUG(t *testing.T) {
	t.Setenv("GODEBUG", "tlsmlkem=0")
	wantKeyExchange(t, tls.X25519)
}

func TestKeyExchangeInStrictFIPSMode(t *testing.T) {
	t.Parallel()
	if fipstest.Strict(t) {
		wantKeyExchange(t, tls.X25519MLKEM768)
		wantFallback(t, tlstap.Handshake{Group: tls.CurveP256, Retried: true})
	}
}
