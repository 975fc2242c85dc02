package secret

import "testing"

func TestPrefixCoversOnlyItsDirectory(t *testing.T) {
	for prefix, want := range map[string]bool{
		Root: true, "shop/": true, "shop/key": true, "shop": false, "shop/k": false, "pay/": false,
	} {
		if got := Covers(prefix, "shop/key"); got != want {
			t.Errorf("%q covers shop/key: got %t, want %t", prefix, got, want)
		}
	}
}

func TestWhichPolicyDecides(t *testing.T) {
	const id, database = "spiffe://example.org/web", DatabasePrefix + "orders"
	allow := func(prefix string) *Policy { return &Policy{Prefix: prefix, ID: id, Can: []Capability{List}} }
	deny := func(prefix string) *Policy {
		return &Policy{Prefix: prefix, ID: id, Can: []Capability{List}, Deny: true}
	}
	guard := func(prefix string) *Policy {
		return &Policy{Prefix: prefix, ID: id + "2", Can: []Capability{List}, Guarded: true}
	}
	for what, c := range map[string]struct {
		name     string
		policies []*Policy
		allowed  bool
		by       string // the prefix of the policy that decides
	}{
		"the root itself":                      {Root, []*Policy{allow(Root)}, true, Root},
		"a guard of the root covers secrets":   {"key", []*Policy{allow("key"), guard(Root)}, false, ""},
		"a guard of the root spares databases": {database, []*Policy{allow(database), guard(Root)}, true, database},
		"a guard of the database":              {database, []*Policy{allow(database), guard(database)}, false, ""},
		"a denial of the root covers them":     {database, []*Policy{deny(Root)}, false, Root},
		"the nearest denial is named":          {"key", []*Policy{deny("key"), deny(Root)}, false, "key"},
	} {
		var all Policies
		for _, p := range c.policies {
			all.Put(p)
		}
		d, by := all.Decide([]string{id}, c.name, List), ""
		if d.Policy != nil {
			by = d.Policy.Prefix
		}
		if d.Allowed != c.allowed || by != c.by {
			t.Errorf("%s: got allowed = %t by the policy for %q, want %t by %q", what, d.Allowed, by, c.allowed, c.by)
		}
	}
}
