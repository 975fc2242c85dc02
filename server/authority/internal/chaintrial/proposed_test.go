package chaintrial

import (
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

func TestProposedRecords(t *testing.T) {
	trial := clusterUnder(t, newCompany("|")).trial("") // one for all rows, because it must notice a new chain
	for _, row := range []struct{ chain, names, want string }{
		{"|", "10.1.2.3", ""},
		{"| +IP:10.0.0.0/8", "10.1.2.3", "BoringSSL (as in Envoy), because it cannot compare"},
		{"-IP:fd00::/8 |", "web.example.org 10.1.2.3", "BoringSSL"},
		{"| +IP:10.0.0.0/8", "web.example.org", ""},
		{"| +IP:10.0.0.0/8", "192.0.2.1", ""}, // package ca refuses it
		{"| +DNS:example.org", "web.example.org 10.1.2.3", ""},
		{"| +dir:Countersign lax", "CN=web web.example.org", `the subject "CN=web"`},
		{"| +URI:prod.example.org", "web.example.org", ""}, // rustls rejects every SVID, whatever its names
	} {
		active, names := &clusterUnder(t, newCompany(row.chain)).authority, parseNames(row.names)
		for kind, warnings := range map[string][]string{
			"entry": trial.EntryWarnings(active, &identity.Entry{
				DNSNames: names.DNSNames, IPAddresses: names.IPAddresses, CommonName: names.CommonName,
			}),
			"account": trial.AccountWarnings(active, &identity.ACMEAccount{ACMERules: identity.ACMERules{
				DNSNames: names.DNSNames, IPAddresses: names.IPAddresses, CommonName: names.CommonName,
			}}),
		} {
			if got := strings.Join(warnings, " "); (got == "") != (row.want == "") || !strings.Contains(got, row.want) {
				t.Errorf("got the warnings %q for an %s, want %+v", warnings, kind, row)
			}
		}
	}
}
