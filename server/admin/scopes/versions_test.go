package scopes

import (
	"fmt"
	"maps"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/change/manifest"
)

func entryVersion(id, namespace string) string {
	selectors := []identity.Selector{identity.Selector("k8s:ns:" + namespace)}
	return manifest.Version(&identity.Entry{SPIFFEID: id, Selectors: selectors, Hint: "hint-of-" + namespace})
}

func TestEveryKindOfVersionIsJudged(t *testing.T) {
	within := map[string]any{
		"entries":         &identity.Entry{SPIFFEID: ours, Selectors: []identity.Selector{"k8s:ns:shop"}},
		"intentions":      &identity.Intention{ID: "a", From: theirs, To: ours, Action: identity.Allow},
		"secret_policies": &secret.Policy{Prefix: "shop/", ID: theirs, Can: []secret.Capability{secret.Read}},
		"acme_accounts":   &identity.ACMEAccount{Name: "a", SPIFFEID: ours},
	}
	outside := map[string]any{
		"entries":            &identity.Entry{SPIFFEID: ours, Selectors: []identity.Selector{"k8s:ns:pay"}},
		"intentions":         &identity.Intention{ID: "a", From: ours, To: theirs, Action: identity.Allow},
		"secret_policies":    &secret.Policy{Prefix: "pay/", ID: ours, Can: []secret.Capability{secret.Read}},
		"acme_accounts":      &identity.ACMEAccount{Name: "a", SPIFFEID: theirs},
		"kube_clusters":      &identity.KubeCluster{Name: "main", Issuer: "https://kube.test"},
		"identity_providers": &identity.Provider{Name: "ci"},
		"scopes":             shop[0],
		"role_bindings":      &identity.RoleBinding{Name: "a", Provider: "ci", Role: "reader", Scope: "shop"},
		"federations":        &identity.Federation{TrustDomain: "a.org", URL: "https://a.org", Profile: "https_web"},
	}
	for _, k := range manifest.Kinds() {
		if outside[k.Name] == nil {
			t.Errorf("this test has no record of the kind %s", k.Name)
			continue
		}
		details := map[string]string{audit.BeforeKey: manifest.Version(outside[k.Name])}
		want := map[string]string{audit.BeforeKey: audit.Withheld}
		if record := within[k.Name]; record != nil {
			details[audit.AfterKey], want[audit.AfterKey] = manifest.Version(record), manifest.Version(record)
		}
		if !withholdVersions(shop, details) || !maps.Equal(details, want) {
			t.Errorf("%s: the team sees %q, want %q", k.Name, details, want)
		}
	}
}

func TestVersionsInPieces(t *testing.T) {
	own, other := entryVersion(ours, "shop"), entryVersion(theirs, "pay")
	type details = map[string]string
	for name, c := range map[string]struct{ stored, want details }{
		"its own": {
			details{"after": own[:9], "after_02": own[9:]}, details{"after": own[:9], "after_02": own[9:]},
		},
		"another team's": {details{"after": other[:9], "after_02": other[9:]}, details{"after": audit.Withheld}},
		"the first part": {
			details{"after": own[:9], "part": "1 of 2"}, details{"after": audit.Withheld, "part": "1 of 2"},
		},
		"a later part": {details{"before_16": other[9:], "part": "2 of 2"}, details{"part": "2 of 2"}},
	} {
		got := maps.Clone(c.stored)
		if changed := withholdVersions(shop, got); !maps.Equal(got, c.want) || changed == maps.Equal(got, c.stored) {
			t.Errorf("%s: got %q and changed = %t, want %q", name, got, changed, c.want)
		}
	}
}

func TestMovedEntryShowsEachTeamItsOwnVersion(t *testing.T) {
	before, after := entryVersion(theirs, "pay"), entryVersion(ours, "shop")
	r := audit.Record{Seq: 1, Prev: strings.Repeat("0", 64), Event: audit.Event{
		Action: "admin.update_entry", Outcome: audit.OK, Subjects: []string{ours, theirs},
		Details: audit.Details{{Key: audit.AfterKey, Value: after}, {Key: audit.BeforeKey, Value: before}},
	}}
	line, sees := lineFor(shop, r.Line())
	shown, err := audit.Parse([]byte(line))
	if !sees || err != nil {
		t.Fatalf("the team gets the line %q (%v), want a record", line, err)
	}
	if shown.Details.Get(audit.AfterKey) != after || strings.Contains(line, "hint-of-pay") {
		t.Errorf("the team gets the line %s, want only its own version in it", line)
	}

	page, err := listEvents(shop, &adminv1.ListEventsRequest{}, func(*adminv1.ListEventsRequest) (*events, error) {
		details := map[string]string{audit.BeforeKey: before, audit.AfterKey: after}
		return &events{Events: []*adminv1.Event{{Subjects: r.Subjects, Details: details}}}, nil
	})
	if text := fmt.Sprint(page); err != nil || !strings.Contains(text, "hint-of-shop") ||
		strings.Contains(text, "hint-of-pay") {
		t.Errorf("the team gets the events %s (%v), want only its own version in them", text, err)
	}
}

// An apply that is refused at its commit has versions in its refusals.
func TestRefusalsOfAnIdentityHaveOnlyTheTeamsVersions(t *testing.T) {
	own := entryVersion(ours, "shop")
	d, err := new(Service).describeIdentity(shop, &adminv1.DescribeIdentityRequest{Id: ours},
		func(*adminv1.DescribeIdentityRequest) (*description, error) {
			details := map[string]string{audit.BeforeKey: entryVersion(theirs, "pay"), audit.AfterKey: own}
			return &description{Refusals: []*adminv1.Event{{Subjects: []string{ours, theirs}, Details: details}}}, nil
		})
	if err != nil {
		t.Fatal(err)
	}
	want := map[string]string{audit.BeforeKey: audit.Withheld, audit.AfterKey: own}
	if got := d.Refusals[0].Details; !maps.Equal(got, want) {
		t.Errorf("the team sees %q, want %q", got, want)
	}
}
