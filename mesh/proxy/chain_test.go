package proxy

import (
	"crypto/rand"
	"crypto/x509"
	"errors"
	"slices"
	"testing"
	"time"
)

// below returns an intermediate with the same subject and key, so that it fits everywhere in a chain.
func (a *authority) below() *authority {
	c := *a.cert
	c.DNSNames = []string{rand.Text()}
	der := must(x509.CreateCertificate(rand.Reader, &c, a.cert, a.key.Public(), a.key))
	return &authority{a.domain, must(x509.ParseCertificate(der)), a.key}
}

func TestStrangersChainIsNotSearched(t *testing.T) {
	ca, stranger := newAuthority("example.org"), newAuthority("example.org")
	chain := append(stranger.issue(web).Certificates, ca.cert)
	for len(chain) < maxChain {
		chain = append(chain, stranger.below().cert)
	}
	_, err := newCredentials(ca.issue(db), bundles(ca), nil, time.Now).verify(chain)
	if _, ok := errors.AsType[x509.UnknownAuthorityError](err); !ok { // a search would end at its limit instead
		t.Error(err)
	}
}

func TestLongChainInAnyOrder(t *testing.T) {
	root := newAuthority("example.org")
	signer, between := root, []*x509.Certificate{newAuthority("example.org").cert, root.cert}
	for range 13 { // 16 with the leaf
		next := newAuthority("example.org")
		der := must(x509.CreateCertificate(rand.Reader, next.cert, signer.cert, next.key.Public(), signer.key))
		signer, between = next, append(between, must(x509.ParseCertificate(der)))
	}
	creds := newCredentials(root.issue(db), bundles(root), nil, time.Now)
	for range 2 {
		slices.Reverse(between)
		if _, err := creds.verify(append(signer.issue(web).Certificates, between...)); err != nil {
			t.Error(err)
		}
	}
	if _, err := creds.verify(slices.Concat(signer.issue(web).Certificates, between, between[:1])); err == nil {
		t.Error("a chain of 17 is accepted")
	}
	foreign := signer.issue("spiffe://partner.org/web").Certificates
	if _, err := creds.verify(append(foreign, between...)); !errors.Is(err, errNotFederated) {
		t.Error(err)
	}
}
