//go:build integration

package mesh

import (
	"crypto/tls"
	"net/netip"
	"slices"
	"testing"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/integration/internal/harness"
)

// TestMeshKeyExchange checks on the node's network what docs/reference/cryptography.md says about pods.
func TestMeshKeyExchange(t *testing.T) {
	harness.Slow(t)
	p := newMeshCluster(t, "example.org")
	p.installMesh()
	keyExchangeAnnotation(p)
}

func keyExchangeAnnotation(p *meshPlay) {
	usual, off := p.namespace("usual", "strict"), p.namespace("classical", "strict")
	page := p.recipe("reference/cryptography.md")
	p.m.OK("kubectl patch namespace " + off.NS + " -p '" + page.block("metadata:") + "'")
	// The webhook learns of the annotation a moment later.
	p.prints(p.m, piped(clientApp("default", "").manifest(off.NS), "kubectl apply --dry-run=server -o yaml -f -"),
		"COUNTERSIGN_POST_QUANTUM")
	for _, ns := range []*meshPlay{usual, off} {
		ns.allowAll()
		ns.deploy(ns.webApp("web", 1), clientApp("client", ""))
	}
	exception := clientApp("exception", "")
	exception.annotations = `countersign.io/post-quantum: "true"`
	off.deploy(exception)
	usual.ready("web", 1)
	off.ready("web", 1)

	usual.ready("client", 1).negotiates("web.usual", tls.X25519MLKEM768)
	usual.ready("client", 1).negotiates("web.classical", tls.X25519)
	off.ready("client", 1).negotiates("web.usual", tls.X25519)
	off.ready("exception", 1).negotiates("web.usual", tls.X25519MLKEM768)
}

// keyShares has the beginning of a ServerHello's extension key_share: its type, its length, the group and the length of
// the key (RFC 8446, section 4.2.8).
var keyShares = map[tls.CurveID]string{
	tls.X25519:         "\x00\x33\x00\x24\x00\x1d\x00\x20",
	tls.X25519MLKEM768: "\x00\x33\x04\x64\x11\xec\x04\x60",
}

// negotiates checks that an HTTP call is served and encrypted, and that the pod's handshakes use only this group.
func (c *meshPod) negotiates(address string, want tls.CurveID) {
	c.p.T.Helper()
	var word string
	tap := c.p.tapped(func() { word = c.reaches(byHTTP(address)) })[0]
	var got []tls.CurveID
	for group, share := range keyShares {
		received := func(ip corev1.PodIP) bool { return tap.SawTo(netip.MustParseAddr(ip.IP), share) }
		if slices.ContainsFunc(c.Status.PodIPs, received) {
			got = append(got, group)
		}
	}
	if !slices.Equal(got, []tls.CurveID{want}) {
		c.p.T.Errorf("%s/%s calls %s with the key exchanges %v, want only %v", c.Namespace, c.Name, address, got, want)
	}
	if tap.Saw(word) {
		c.p.T.Errorf("the call of %s/%s to %s can be read, want it encrypted", c.Namespace, c.Name, address)
	}
}
