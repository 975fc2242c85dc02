package generate

import (
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/rulefile"
)

const (
	home = "spiffe://example.org"
	web  = home + "/web"
	api  = home + "/api"
)

type (
	flows      = []identity.Flow
	intentions = []*identity.Intention
)

func observe(all flows) Observation {
	seen := Observation{To: api, Since: 24 * time.Hour, Now: time.Unix(2e9, 0)}
	for _, f := range all {
		f.To = api
		seen.Traffic = append(seen.Traffic, identity.Traffic{Flow: f, First: seen.Now.Add(-time.Hour), Last: seen.Now})
	}
	return seen
}

func parse(t *testing.T, text string) []rulefile.Rule {
	t.Helper()
	file, err := rulefile.Parse(spiffeid.RequireTrustDomainFromString(home), "file", []byte(text))
	if err != nil {
		t.Fatalf("cannot parse the generated file: %v\n%s", err, text)
	}
	return file.Rules
}

func TestWhichCallsGetAnIntention(t *testing.T) {
	allow := func(from identity.Pattern, http ...identity.HTTPMatch) *identity.Intention {
		return &identity.Intention{From: from, To: api, Action: identity.Allow, HTTP: http}
	}
	get := identity.HTTPMatch{Method: "GET"}
	wide, deny, temporary, shadow := allow(home+"/*"), allow(web), allow(web), allow(web, get)
	deny.Action, temporary.ExpiresAt, shadow.Shadow = identity.Deny, time.Unix(3e9, 0), true
	open := intentions{wide}
	plain := identity.Flow{From: web, Port: 80}
	parsed := identity.Flow{From: web, Port: 80, Parsed: true}
	denied := identity.Flow{From: web, Port: 80, Denied: true}
	request := identity.Flow{Kind: identity.TrafficRequest, From: web, Port: 80, Method: "GET", Path: identity.Folded}

	for name, c := range map[string]struct {
		seen    flows
		current intentions
		want    int
		comment string
	}{
		"no traffic":           {nil, open, 0, "no calls to " + api},
		"rows of one call":     {flows{plain, parsed, request}, open, 1, "oldest of these calls was 1 hour ago"},
		"two ports":            {flows{plain, {From: web, Port: 81}}, open, 2, "Review every caller"},
		"an open stream":       {flows{{Kind: identity.TrafficOpen, From: web, Port: 80, Parsed: true}}, open, 1, ""},
		"denied":               {flows{denied}, open, 0, whyDenied + ":\n#   - " + web},
		"all requests denied":  {flows{parsed, denied}, open, 0, whyDenied},
		"some requests denied": {flows{request, parsed, denied}, open, 1, "This file allows them:\n#   - " + web},
		"plaintext":            {flows{{Peer: "old/cron", Port: 80}}, open, 0, whyPlaintext + ":\n#   - old/cron"},
		"outside":              {flows{{Kind: identity.TrafficOutside, Peer: "a.b", Port: 25}}, open, 0, whyOutside},
		"folded caller":        {flows{{From: identity.Folded, Port: 80}}, open, 0, whyFolded},
		"folded port":          {flows{{From: web}}, open, 0, whyFolded},
		"ID without a path":    {flows{{From: home, Port: 80}}, open, 0, whyFolded},
		"allow deleted since":  {flows{plain}, nil, 0, whyWithdrawn},
		"denied since":         {flows{plain}, intentions{wide, deny}, 0, whyWithdrawn},
		"only HTTP allowed":    {flows{request}, intentions{allow(home+"/*", get)}, 0, whyLimited},
		"own HTTP allow":       {flows{plain}, intentions{wide, allow(web, get)}, 0, whyLimited},
		"own temporary allow":  {flows{plain}, intentions{wide, temporary}, 0, whyLimited},
		"general HTTP allow":   {flows{plain}, intentions{wide, allow(home+"/*", get)}, 1, ""},
		"shadow HTTP allow":    {flows{request}, intentions{wide, shadow}, 1, ""},
		"generated earlier":    {flows{plain}, intentions{allow(web), temporary}, 1, ""},
	} {
		text := Run(observe(c.seen), c.current).YAML("")
		got := parse(t, text)
		if len(got) != c.want || !strings.Contains(text, c.comment) {
			t.Errorf("%s: got this file, want %d intentions and %q:\n%s", name, c.want, c.comment, text)
		}
		if len(got) > 0 && strings.Contains(text, "No intentions were generated") {
			t.Errorf("%s: got this file, want no comment that the allowed call has no intention:\n%s", name, text)
		}
		for i, r := range got {
			onePort := len(r.Ports) == 1 && int(r.Ports[0]) == 80+i
			if r.From != web || r.To != api || r.Action != identity.Allow || !onePort || len(r.HTTP) > 0 {
				t.Errorf("%s: got %+v, want an allow from web to api on port %d", name, r, 80+i)
			}
		}
	}
}

func TestLimitsOnGroupsOfCallersStay(t *testing.T) {
	const guest, guests, partner = home + "/guests/a", home + "/guests/*", "spiffe://partner.org"
	allow := func(from identity.Pattern, http ...identity.HTTPMatch) *identity.Intention {
		return &identity.Intention{From: from, To: api, Action: identity.Allow, HTTP: http}
	}
	temporary := func(from identity.Pattern) *identity.Intention {
		return &identity.Intention{From: from, To: api, Action: identity.Allow, ExpiresAt: time.Unix(3e9, 0)}
	}
	wide, get := allow(home+"/*"), identity.HTTPMatch{Method: "GET"}
	for name, c := range map[string]struct {
		from    string
		current intentions
		want    int
	}{
		"temporary group":                {guest, intentions{temporary(guests)}, 0},
		"temporary group and wide allow": {guest, intentions{wide, temporary(guests)}, 0},
		"HTTP group and wide allow":      {guest, intentions{wide, allow(guests, get)}, 0},
		"temporary partner":              {partner + "/a", intentions{temporary(partner + "/*")}, 0},
		"limited caller in a group":      {guest, intentions{allow(guests), temporary(guest)}, 0},
		"unlimited caller in a group":    {guest, intentions{temporary(guests), allow(guest)}, 1},
		"unlimited group":                {guest, intentions{allow(guests)}, 1},
		"caller outside the group":       {web, intentions{wide, temporary(guests)}, 1},
		"temporary wide allow":           {guest, intentions{temporary(home + "/*")}, 1},
	} {
		text := Run(observe(flows{{From: c.from, Port: 80}}), c.current).YAML("")
		if len(parse(t, text)) != c.want || strings.Contains(text, whyLimited) != (c.want == 0) {
			t.Errorf("%s: got this file, want %d intentions, and the reason if it has none:\n%s", name, c.want, text)
		}
	}
}

func TestReportedTextStaysAComment(t *testing.T) {
	for _, lineBreak := range []string{"\n", "\r", "\u0085", "\u2028", "\u2029"} {
		text := lineBreak + "- {from: " + web + ", to: " + api + ", action: allow}" + lineBreak + "--- #"
		seen := observe(flows{{Peer: text, Port: 80}, {From: web + text, Port: 80}})
		seen.Gaps = []string{text}
		if got := parse(t, Run(seen, nil).YAML("")); len(got) > 0 {
			t.Errorf("with the line break %q, got the intentions %+v, want none", lineBreak, got)
		}
	}
}

func TestResourceNames(t *testing.T) {
	valid, taken := regexp.MustCompile(`^[a-z0-9][a-z0-9-]{0,61}[a-z0-9]$`), map[string]bool{}
	for _, id := range []string{web, home + "/a/web", home + "/Web", home + "/_._", web + strings.Repeat("x", 300)} {
		name := call{id, id, 65535}.resourceName()
		if !valid.MatchString(name) || taken[name] {
			t.Errorf("%s: got the name %q, want a DNS label that no other ID has", id, name)
		}
		taken[name] = true
	}
}
