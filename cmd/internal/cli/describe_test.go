package cli

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
)

func TestDescribe(t *testing.T) {
	type part struct {
		Name string `json:"name"`
		Old  bool   `json:"old"`
	}
	record := struct {
		SPIFFEID  string               `json:"spiffe_id"`
		Hint      string               `json:"hint"`
		Admin     bool                 `json:"admin"`
		Chosen    *bool                `json:"chosen"`
		Ports     []int                `json:"ports"`
		DNSNames  []string             `json:"dns_names"`
		Claims    []string             `json:"claims"`
		Labels    map[string]string    `json:"labels"`
		TTL       *durationpb.Duration `json:"x509_ttl"`
		MaxTTL    int64                `json:"max_ttl_seconds"`
		ExpiresAt time.Time            `json:"expires_at"`
		Keys      []byte               `json:"jwks"`
		Inner     *part                `json:"inner"`
		Parts     []part               `json:"parts"`
		Warnings  []string             `json:"warnings"`
	}{
		SPIFFEID: "a\nForged: yes", Chosen: new(false), DNSNames: []string{"a.test", "b.test"},
		Claims: []string{"team=a b", "c"}, Labels: map[string]string{"site": "a", "role": "web"},
		TTL: durationpb.New(time.Hour), MaxTTL: 1800, ExpiresAt: time.Unix(0, 0), Keys: []byte("abc"),
		Inner: &part{Name: "in"}, Parts: []part{{"p", true}, {"q", false}}, Warnings: []string{"beware"},
	}
	table := Describe("a", record, Words{"ports": Row("ports", "all")})

	want := strings.Join([]string{
		"SPIFFE ID:  a?Forged: yes",
		"Chosen:     no",
		"Ports:      all",
		"DNS names:  a.test b.test",
		"Claims:     team=a b",
		"Claims:     c",
		"Labels:     role=web site=a",
		"X.509 TTL:  1h",
		"Max TTL:    30m",
		"Expires:    1970-01-01T00:00:00Z",
		"JWKS:       3 bytes (see -o json)",
		"Name:       in",
		"Parts:      name p, old yes",
		"Parts:      name q",
	}, "\n") + "\n"
	if got := output(t, "table", nil, table); got != want {
		t.Errorf("got\n%s\nwant\n%s", got, want)
	}
	if got := output(t, "name", nil, table); got != "a\n" {
		t.Errorf("-o name prints %q, want only the name", got)
	}
	if got := output(t, "name", nil, Describe("", record, nil)); got != "" {
		t.Errorf("-o name prints %q for a record without a name, want nothing", got)
	}
}
