package dblogin

import (
	"crypto/tls"
	"crypto/x509"
	"net/url"
	"testing"
)

func TestServerID(t *testing.T) {
	const db, other = "spiffe://example.org/db", "spiffe://example.org/other"
	for name, c := range map[string]struct {
		target Target
		uris   []string
		ok     bool
	}{
		"the named ID":       {Target{ServerID: db}, []string{db}, true},
		"another ID":         {Target{ServerID: db}, []string{other}, false},
		"a second ID":        {Target{ServerID: db}, []string{db, other}, false},
		"an invalid ID":      {Target{ServerID: db}, []string{db + "?x"}, false},
		"no ID is named":     {Target{NeedsID: true}, []string{db}, false},
		"another CA's":       {Target{ServerID: db, NeedsID: true}, []string{"https://example.org"}, true},
		"no root of our own": {Target{}, []string{other}, true},
	} {
		leaf := &x509.Certificate{}
		for _, text := range c.uris {
			uri, _ := url.Parse(text)
			leaf.URIs = append(leaf.URIs, uri)
		}
		config, _ := c.target.tls()
		err := config.VerifyConnection(tls.ConnectionState{PeerCertificates: []*x509.Certificate{leaf}})
		if (err == nil) != c.ok {
			t.Errorf("%s: got %v, want success = %v", name, err, c.ok)
		}
	}
}
