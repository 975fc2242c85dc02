package imports

import (
	"encoding/json"
	"iter"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

func TestParseSource(t *testing.T) {
	for text, want := range map[string]Source{
		"main": {Cluster: "main"}, "east.org": {Cluster: "east.org"}, "east.org/main": {"east.org", "main"},
		"": {}, "/main": {}, "east.org/": {}, "East": {}, "spiffe://east.org": {}, "east.org/a/b": {}, "a/..": {},
		strings.Repeat("a", 64): {},
	} {
		got, err := ParseSource(text)
		if got != want || (err == nil) != (want != Source{}) || err == nil && got.String() != text {
			t.Errorf("%q: got %v, %v, want %v", text, got, err, want)
		}
	}
}

const sample = `{"version":"1","gateways":["gw.east.org:443","[2001:db8::1]:443"],"later":1,` +
	`"exports":{"db.shop":[{"number":80,"ids":["spiffe://east.org/db"]}]}}`

var east = spiffeid.RequireTrustDomainFromString("east.org")

func TestDecode(t *testing.T) {
	if c, err := Decode(east, []byte(sample)); err != nil || c.Exports["db.shop"][0].Number != 80 {
		t.Fatalf("got %v, %v", c, err)
	}
	for _, row := range [][3]string{
		{"east.org/db", "example.org/db", "not a valid workload ID in trust domain east.org"},
		{"east.org/db", "east.org.example.org/db", "not a valid workload ID"},
		{"east.org/db", "east.org", "not a valid workload ID"},
		{"east.org/db", "east.org/" + strings.Repeat("x", maxIDBytes), "not a valid workload ID"},
		{"db.shop", "db", "must have the form SERVICE.NAMESPACE"},
		{"gw.east.org:443", "gw.east.org", "HOST:PORT"},
		{"gw.east.org", "LocalHost.", "HOST:PORT"},
		{"gw.east.org", "127.0.0.1", "HOST:PORT"},
		{"gw.east.org", "a b", "HOST:PORT"},
		{"2001:db8::1", "::ffff:127.0.0.1", "HOST:PORT"},
		{"2001:db8::1", "fe80::1", "HOST:PORT"},
		{`"gw.east.org:443",`, strings.Repeat(`"a:1",`, MaxGateways), "the limit is 16"},
		{`"version":"1"`, `"version":""`, "not a valid list"},
		{"80", "65536", "not a valid list"},
		{`"later":1`, `"later":"` + strings.Repeat("x", MaxBytes) + `"`, "larger than"},
	} {
		_, err := Decode(east, []byte(strings.Replace(sample, row[0], row[1], 1)))
		if err == nil || !strings.Contains(err.Error(), row[2]) {
			t.Errorf("%.60s: got %v, want %q", row[1], err, row[2])
		}
	}
}

func FuzzDecode(f *testing.F) {
	f.Add([]byte(sample))
	f.Fuzz(func(t *testing.T, data []byte) {
		c, err := Decode(east, data)
		if err != nil {
			return
		}
		for _, port := range slices.Concat(slices.Collect(maps.Values(c.Exports))...) {
			for _, id := range port.IDs {
				if !strings.HasPrefix(id, "spiffe://east.org/") {
					t.Errorf("accepted the ID %q", id)
				}
			}
		}
		encoded, _ := json.Marshal(c)
		if _, err := Decode(east, encoded); err != nil && len(encoded) <= MaxBytes {
			t.Errorf("refused its own encoding: %v", err)
		}
	})
}

type entries []*identity.Entry

func (all entries) EntriesFor(wanted func(string) bool) iter.Seq[*identity.Entry] {
	return slices.Values(slices.DeleteFunc(slices.Clone(all),
		func(e *identity.Entry) bool { return !wanted(e.SPIFFEID) }))
}

func TestFederating(t *testing.T) {
	const home = "spiffe://example.org/"
	now, with := time.Unix(1e9, 0), []string{"east.org"}
	got := Federating(entries{
		{SPIFFEID: home + "exact", FederatesWith: with},
		{SPIFFEID: home + "other", FederatesWith: []string{"west.org"}},
		{SPIFFEID: home + "expired", FederatesWith: with, ExpiresAt: now.Add(-time.Second)},
		{SPIFFEID: home + "{k8s:ns}/{k8s:sa}", FederatesWith: with, Selectors: []identity.Selector{"k8s:ns:shop"}},
	}, []string{home + "exact", home + "other", home + "expired", home + "shop/db", home + "bank/db"}, "east.org", now)
	if want := map[string]bool{home + "exact": true, home + "shop/db": true}; !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
