package config

import (
	"strings"
	"testing"
)

func TestBrokerFaults(t *testing.T) {
	for settings, want := range map[string]string{
		`{socket: /b, allow: ["spiffe://example.org/b"]}`: "",
		`{socket: /b}`:                                                              "allow is empty",
		`{allow: ["spiffe://example.org/b"]}`:                                       "drafts.broker.socket",
		`{socket: /a, allow: ["spiffe://example.org/b"]}`:                           "Choose another",
		`{socket: /b, allow: ["spiffe://example.org/*"]}`:                           "exact SPIFFE ID",
		`{socket: /b, allow: ["spiffe://example.org"]}`:                             "exact SPIFFE ID",
		`{socket: /b, allow: ["spiffe://example.org/countersign/agent/x509pop/a"]}`: "exact SPIFFE ID",
		`{socket: /b, allow: ["spiffe://partner.example/b"]}`:                       "not in trust domain",
	} {
		_, err := ParseAgent("a", []byte("version: 1\ntrust_domain: example.org\nsocket: /a\n"+
			"attest: {join_token_file: /j}\ndrafts:\n  broker: "+settings))
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", settings, err, want)
		}
	}
}
