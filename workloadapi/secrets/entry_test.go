package secrets

import (
	"testing"
	"time"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/secrets/secret"
)

func TestWhoMayUseAHeldValue(t *testing.T) {
	const login = secret.DatabasePrefix + "shop/db"
	past := time.Now().Add(-time.Hour)
	for name, c := range map[string]struct {
		change func(*entry, *caller)
		want   bool
	}{
		"a current secret":     {func(*entry, *caller) {}, true},
		"a secret that is due": {func(e *entry, _ *caller) { e.refresh = At(past) }, true},
		"a current login":      {func(e *entry, _ *caller) { e.name = login }, true},
		"a login that is due":  {func(e *entry, _ *caller) { e.name, e.refresh = login, At(past) }, false},
		"no value":             {func(e *entry, _ *caller) { e.secret = nil }, false},
		"an expired value":     {func(e *entry, _ *caller) { e.expires = At(past) }, false},
		"one lost reader":      {func(_ *entry, who *caller) { who.ids = who.ids[:2] }, true},
		"all readers lost":     {func(_ *entry, who *caller) { who.ids = who.ids[:1] }, false},
		"a login's owner":      {func(e *entry, who *caller) { e.grant.owner = who.ids[2] }, true},
		"a login's lost owner": {func(e *entry, _ *caller) { e.grant.owner = "spiffe://example.org/d" }, false},
		"an expired SVID":      {func(_ *entry, who *caller) { who.until = past }, false},
	} {
		ids := []string{"spiffe://example.org/a", "spiffe://example.org/b", "spiffe://example.org/c"}
		e := &entry{entryKey: entryKey{name: "shop/key"}, grant: grant{readers: ids[1:]}}
		e.secret = &secretv1.Secret{Value: []byte("value")}
		who := caller{ids: ids, until: time.Now().Add(time.Hour)}

		c.change(e, &who)
		if got := e.usableBy(who); got != c.want {
			t.Errorf("%s: usableBy = %t, want %t", name, got, c.want)
		}
	}
}
