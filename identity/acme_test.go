package identity

import (
	"strings"
	"testing"
	"time"
)

func TestMatchesDNS(t *testing.T) {
	const names = "x.test a.x.test a.b.x.test *.x.test *.b.x.test **.x.test **.b.x.test ax.test .x.test a.*.x.test " +
		"***.x.test A.x.test"
	for pattern, want := range map[string]string{
		"x.test":    "x.test",
		"*.x.test":  "a.x.test *.x.test",
		"**.x.test": "a.x.test a.b.x.test *.x.test *.b.x.test **.x.test **.b.x.test",
	} {
		var got []string
		for name := range strings.FieldsSeq(names) {
			if MatchesDNS([]string{pattern}, name) {
				got = append(got, name)
			}
		}
		if strings.Join(got, " ") != want {
			t.Errorf("%s covers %v, want %s", pattern, got, want)
		}
	}
}

func TestACMEAccountNames(t *testing.T) {
	for _, row := range []struct{ dns, ip, commonName, challenge, says string }{
		{dns: "**.x.test", ip: "10.0.0.1", commonName: "app_shop", challenge: "none"},
		{ip: "fd00::1", challenge: "http-01"},
		{challenge: "none", says: "DNS names (0)"},
		{dns: "**", challenge: "none", says: "DNS name"},
		{dns: "a.**.test", challenge: "none", says: "DNS name"},
		{ip: "10.0.0.0/8", challenge: "none", says: "without a mask"},
		{ip: "0.0.0.0", challenge: "none", says: "a single host"},
		{ip: "10.0.0.1", challenge: "dns-01", says: "cannot prove"},
		{dns: "x.test", commonName: "a,O=b", challenge: "none", says: "common name"},
	} {
		err := CheckACMEAccount(&ACMEAccount{Name: "a", SPIFFEID: "spiffe://example.org/a", ACMERules: ACMERules{
			DNSNames: strings.Fields(row.dns), IPAddresses: strings.Fields(row.ip), CommonName: row.commonName,
			Challenges: []string{row.challenge}, TTL: time.Hour, MaxClients: 1,
		}})
		if (err == nil) != (row.says == "") || err != nil && !strings.Contains(err.Error(), row.says) {
			t.Errorf("%+v: %v", row, err)
		}
	}
}
