package identity

import (
	"fmt"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// machineSamples has a value for each selector that does not take any text.
var machineSamples = map[string]string{
	SelectorAgentLabel: "role:web", SelectorTPMKey: strings.Repeat("a", 64), SelectorAWSRole: "arn:aws:iam::1:role/web",
	SelectorAzureResourceGroup: "1/shop", SelectorAzureInstance: "1/shop/web",
}

func TestEntriesForMachines(t *testing.T) {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	admin, below := Entry{Admin: true}, Entry{Downstream: true}
	for _, c := range []struct {
		selectors string
		more      Entry
		refusal   string
	}{
		{"agent:label:role:web unix:uid:0", Entry{}, ""},
		{"agent:label:role:web", admin, "can create join tokens"},
		{"agent:label:role:web agent:label:site:a agent:kind:join_token", below, "can create join tokens"},
		{"agent:label:role", Entry{}, "KEY:VALUE"},
		{"agent:label:role=web", Entry{}, "KEY:VALUE"},
		{"agent:label:role:a/b", Entry{}, "label value"},
		{"agent:aws-account:123456789012 unix:uid:0", Entry{}, ""},
		{"agent:aws-account:123456789012 agent:aws-region:eu-north-1", admin, "a machine or a cloud role"},
		{"agent:kind:tpm", admin, "a machine or a cloud role"},
		{"agent:aws-role:arn:aws:iam::123456789012:role/web", admin, ""},
		{"agent:aws-role:web", Entry{}, "ARN"},
		{"agent:gcp-instance:1", below, ""},
		{"agent:azure-resource-group:shop", Entry{}, "SUBSCRIPTION/GROUP"},
		{"agent:azure-instance:1/Shop/web", Entry{}, "lower case"},
		{"agent:tpm-key:" + strings.Repeat("a", 64), admin, ""},
		{"agent:tpm-key:sha256:" + strings.Repeat("a", 64), Entry{}, "64 hex digits"},
	} {
		e := c.more
		e.SPIFFEID = td.IDString() + "/a"
		for _, s := range strings.Fields(c.selectors) {
			e.Selectors = append(e.Selectors, Selector(s))
		}
		err := CheckEntry(td, &e)
		if (err == nil) != (c.refusal == "") || !strings.Contains(fmt.Sprint(err), c.refusal) {
			t.Errorf("%s: got %v, want %q", c.selectors, err, c.refusal)
		}
	}
	for template, want := range map[string]bool{"/{agent:aws-instance}": true, "/{agent:kind}": false} {
		if e := (Entry{SPIFFEID: td.IDString() + template}); e.NamesMachine() != want {
			t.Errorf("%s: NamesMachine is not %t", template, want)
		}
	}
}

func TestAgentName(t *testing.T) {
	if got := AgentName("", "a b", "\x1b[2J", "<b>", "-x", strings.Repeat("a", 254), "web-1.example", "x"); got !=
		"web-1.example" {
		t.Errorf("got %q", got)
	}
}
