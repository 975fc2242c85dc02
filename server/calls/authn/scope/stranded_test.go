package scope

import (
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/orphaned"
)

func TestWhatATeamMayWithdraw(t *testing.T) {
	const own, foreign = "k8s:ns:shop", "k8s:ns:pay"
	shop, shared := team("shop"), team("shared")
	shared.Selectors = selectors("k8s:sa:shared")
	admin := func(e *identity.Entry) { e.AdminRole = identity.AdminReader }
	downstream := func(e *identity.Entry) { e.Downstream = true }
	claims := func(e *identity.Entry) { e.JWTClaims = []string{"role=admin"} }
	address := func(e *identity.Entry) { e.IPAddresses = []string{"192.0.2.1"} }
	within, forOthers := entry(own, "/ns/shop/a"), entry(foreign, "/ns/shop/a")
	for name, c := range map[string]struct {
		old, next *identity.Entry // without next, old is deleted
		lost      bool            // old was once within the scope
		want      bool
	}{
		"its ID for other workloads":       {old: forOthers, want: true},
		"an admin entry with its ID":       {old: entry(foreign, "/ns/shop/a", admin)},
		"a downstream entry with its ID":   {old: entry(foreign, "/ns/shop/a", downstream)},
		"an entry with its ID and claims":  {old: entry(foreign, "/ns/shop/a", claims)},
		"another team's ID for its pods":   {old: entry(own, "/ns/pay/a"), want: true},
		"the platform's ID for its pods":   {old: entry(own, "/platform")},
		"an orphaned entry for its pods":   {old: entry(own, "/old"), lost: true, want: true},
		"an orphaned admin entry":          {old: entry(own, "/old", admin), lost: true},
		"an orphaned entry for other pods": {old: entry(foreign, "/old"), lost: true},
		"an entry that another team has":   {old: entry(own+" k8s:sa:shared", "/ns/shared/a")},

		"replacing its lost entry":            {old: forOthers, next: within, lost: true, want: true},
		"keeping its lost entry outside":      {old: forOthers, next: forOthers, lost: true},
		"replacing what it never had":         {old: forOthers, next: within},
		"replacing others' IDs and workloads": {old: entry(foreign, "/old"), next: within, lost: true},
		"replacing the platform's entry":      {old: entry(own, "/ns/shop/a", address), next: within},
		"moving an orphan into the scope":     {old: entry(own, "/old"), next: within, lost: true, want: true},
		"narrowing an orphan with its ID": {
			old: entry(own, "/ns/shop/a", address), next: entry(own+" k8s:sa:a", "/ns/shop/a", address),
			lost: true, want: true,
		},
	} {
		var note orphaned.Note
		if c.lost {
			note.Scopes = []string{"shop"}
		}
		if got := MayWithdraw(shop, Set{shop, team("pay"), shared}, c.old, c.next, note, Defaults{}); got != c.want {
			t.Errorf("%s: got allowed = %t, want %t", name, got, c.want)
		}
	}

	outside := Defaults{domain, []identity.KubeCluster{{Name: "main", DefaultID: "/pods"}}}
	if !MayWithdraw(shop, Set{shop}, within, entry(own+" k8s:sa:a", "/ns/shop/a"), orphaned.Note{}, outside) {
		t.Error("narrowing its entry for pods with a foreign default ID: got a denial, want it allowed")
	}
}

func TestOrphanedEntryMayOnlyBeNarrowed(t *testing.T) {
	const node, process = "agent:label:team:shop", "agent:label:team:shop unix:uid:7"
	shop, end := team("shop"), time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	shop.Selectors = selectors(node)
	usual := func(e *identity.Entry) { e.CommonName, e.ExpiresAt = "db", end }
	selecting := func(text string) func(*identity.Entry) {
		return func(e *identity.Entry) { e.Selectors = selectors(text) }
	}
	for name, c := range map[string]struct {
		edit func(*identity.Entry)
		want bool
	}{
		"a further selector":    {selecting(process + " unix:gid:7"), true},
		"an earlier expiry":     {func(e *identity.Entry) { e.ExpiresAt = end.Add(-time.Hour) }, true},
		"no common name":        {func(e *identity.Entry) { e.CommonName = "" }, true},
		"another selector":      {selecting(node + " unix:uid:8"), false},
		"a pod's selector":      {selecting(process + " k8s:ns:shop"), false},
		"a provider's selector": {selecting(process + " " + identity.SelectorProvider + ":ci"), false},
		"a later expiry":        {func(e *identity.Entry) { e.ExpiresAt = end.Add(time.Hour) }, false},
		"no expiry":             {func(e *identity.Entry) { e.ExpiresAt = time.Time{} }, false},
		"another common name":   {func(e *identity.Entry) { e.CommonName = "root" }, false},
		"a DNS name":            {func(e *identity.Entry) { e.DNSNames = []string{"pay"} }, false},
		"an IP address":         {func(e *identity.Entry) { e.IPAddresses = []string{"192.0.2.1"} }, false},
		"a partner":             {func(e *identity.Entry) { e.FederatesWith = []string{"other.org"} }, false},
		"another ID":            {func(e *identity.Entry) { e.SPIFFEID += "er" }, false},
		"an admin role":         {func(e *identity.Entry) { e.AdminRole = identity.AdminReader }, false},
	} {
		old, next := entry(process, "/old", usual), entry(process, "/old", usual, c.edit)
		got := MayWithdraw(shop, Set{shop}, old, next, orphaned.Note{Scopes: []string{"shop"}}, Defaults{})
		if got != c.want {
			t.Errorf("giving the entry %s: got allowed = %t, want %t", name, got, c.want)
		}
	}
}

func TestScopeWithoutSelectorsHasNoWorkloads(t *testing.T) {
	shop := team("shop")
	shop.Selectors = nil
	orphan, note := entry("k8s:ns:pay", "/old"), orphaned.Note{Scopes: []string{"pay"}}
	if MayWithdraw(shop, Set{shop}, orphan, nil, note, Defaults{}) {
		t.Error("the team may delete another team's orphaned entry, want a denial")
	}
}
