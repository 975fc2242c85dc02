package ca

import (
	"crypto/rand"
	"crypto/x509"
	"net"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/roottest"
)

func TestRehearseComparesTwoChains(t *testing.T) {
	root := roottest.New(t)
	// An intermediate permits the domains and networks, and excludes the domains that follow a minus.
	below := func(constraints string) *identity.Authority {
		template := *root.Certificate
		for _, c := range strings.Fields(constraints) {
			if _, network, err := net.ParseCIDR(c); err == nil {
				template.PermittedIPRanges = append(template.PermittedIPRanges, network)
			} else if domain, excluded := strings.CutPrefix(c, "-"); excluded {
				template.ExcludedDNSDomains = append(template.ExcludedDNSDomains, domain)
			} else {
				template.PermittedDNSDomains = append(template.PermittedDNSDomains, c)
			}
		}
		der, err := x509.CreateCertificate(rand.Reader, &template, root.Certificate, root.PublicKey, root.Key)
		if err != nil {
			t.Fatal(err)
		}
		return &identity.Authority{Cert: root.Raw, Chain: [][]byte{der}, Roots: [][]byte{root.Raw}}
	}

	for _, c := range []struct {
		old, next, dns, ip, common string
		lost, refused              bool
	}{
		{next: "a.org", dns: "web.a.org"},
		{next: "a.org", dns: "web.a.org web.b.org", lost: true, refused: true},
		{old: "b.org", next: "a.org", dns: "web.b.org web.c.org", refused: true},
		{next: "a.org", dns: "{k8s:sa}.{k8s:ns}.a.org"},
		{next: "a.org", dns: "{k8s:sa}.b.org", lost: true, refused: true},
		{next: "-shop.svc", dns: "web.{k8s:ns}.svc", lost: true},
		{next: "-shop.svc", dns: "web.team-{k8s:ns}.svc"},
		{old: "a.org", next: "a.org", dns: "{agent:hostname}"},
		{old: "a.org b.org", next: ".a.org", dns: "{agent:hostname}", lost: true},
		{next: "10.0.0.0/8", ip: "10.0.0.1"},
		{next: "10.0.0.0/8", ip: "192.0.2.1", lost: true, refused: true},
		{next: "a.org", common: "web", lost: true, refused: true},
		{next: "a.org", common: "web", dns: "web.a.org"},
	} {
		try, err := Rehearse(below(c.old), below(c.next))
		if err != nil {
			t.Fatal(err)
		}
		lost, refused := try(identity.Issuance{
			DNSNames: strings.Fields(c.dns), IPAddresses: strings.Fields(c.ip), CommonName: c.common,
		})
		if (lost != nil) != c.lost || (refused != nil) != c.refused {
			t.Errorf("got lost = %v and refused = %v, want %+v", lost, refused, c)
		}
	}
}
