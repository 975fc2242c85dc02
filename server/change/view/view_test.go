package view

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/storetest"
)

const home = "spiffe://example.org/"

// reads is what a View and the store have in common.
type reads interface {
	Match([]identity.Selector) []*identity.Entry
	AdminEntries(string) []*identity.Entry
	IntentionsBetween(from, to string, limit int) []*identity.Intention
	GuardedSecretPolicies() []secret.Policy
	RoleBindings() []identity.RoleBinding
}

var workload = []identity.Selector{"k8s:cluster:c", "k8s:ns:a", "k8s:sa:a"}

func describe(r reads) (ordered, unordered []string) {
	for _, e := range r.Match(workload) {
		ordered = append(ordered, "entry "+e.SPIFFEID+fmt.Sprint(e.Selectors))
	}
	for _, p := range r.GuardedSecretPolicies() {
		ordered = append(ordered, "guard "+p.Key())
	}
	for _, b := range r.RoleBindings() {
		ordered = append(ordered, "binding "+b.Name+" "+b.Group)
	}
	for _, e := range r.AdminEntries(home + "0") {
		unordered = append(unordered, "admin "+e.ID)
	}
	for _, rule := range r.IntentionsBetween(home+"web", home+"0", 100) {
		unordered = append(unordered, "rule "+rule.ID+" "+string(rule.From))
	}
	slices.Sort(unordered)
	return ordered, unordered
}

// The store is the oracle: once the changes are written, it must answer as the view did before.
func TestViewIsTheStoreAfterwards(t *testing.T) {
	st, ctx := storetest.New(t, spiffeid.RequireTrustDomainFromString("example.org"), store.Level), t.Context()
	random, now := rand.New(rand.NewPCG(1, 2)), time.Now()
	pick := func(from ...string) string { return from[random.IntN(len(from))] }
	for range 40 {
		var changes []Change
		var writes []func() error
		// plan adds a random one of: nothing, the deletion, the creation or update.
		plan := func(exists bool, deletion, put Change, remove, store func() error) {
			if n := random.IntN(4); n == 0 && exists {
				changes, writes = append(changes, deletion), append(writes, remove)
			} else if n == 1 {
				changes, writes = append(changes, put), append(writes, store)
			}
		}
		for _, key := range []string{"0", "1", "2", "3"} {
			oldEntry, hasEntry := st.Entry(key)
			e := &identity.Entry{ID: key, SPIFFEID: home + key, AdminRole: identity.AdminRole(pick("", "reader"))}
			e.Selectors = []identity.Selector{"k8s:cluster:c", identity.Selector("k8s:ns:" + pick("a", "a", "b"))}
			plan(hasEntry, ChangeOf(oldEntry, nil), ChangeOf(oldEntry, e),
				func() error { return st.DeleteEntry(ctx, key) }, func() (err error) {
					if now = now.Add(time.Second); hasEntry {
						_, err = st.UpdateEntry(ctx, now, *e, 0)
					} else {
						_, err = st.CreateEntry(ctx, now, *e)
					}
					return err
				})

			oldRule, hasRule := st.Intention(key)
			r := &identity.Intention{
				ID: key, Action: identity.Allow, From: identity.Pattern(home + pick("*", "web", "db")), To: home + "*",
				Ports: []uint16{uint16(key[0])},
			}
			plan(hasRule, ChangeOf(oldRule, nil), ChangeOf(oldRule, r),
				func() error { _, err := st.DeleteIntention(ctx, key); return err }, func() (err error) {
					if hasRule {
						_, err = st.UpdateIntention(ctx, now, *r, 0)
					} else {
						_, err = st.CreateIntention(ctx, now, *r)
					}
					return err
				})

			p := &secret.Policy{Prefix: key, ID: home + "web", Can: []secret.Capability{secret.Read}}
			p.Guarded = random.IntN(2) == 0
			oldPolicy, hasPolicy := st.SecretPolicy(p.Prefix, p.ID)
			plan(hasPolicy, ChangeOf(oldPolicy, nil), ChangeOf(oldPolicy, p),
				func() error { _, err := st.DeleteSecretPolicy(ctx, p.Prefix, p.ID, true); return err },
				func() error { _, err := st.SetSecretPolicy(ctx, *p, true); return err })

			b := &identity.RoleBinding{Name: key, Provider: "p", Group: pick("g", "h"), Role: identity.AdminReader}
			bound := slices.ContainsFunc(st.RoleBindings(), func(o identity.RoleBinding) bool { return o.Name == key })
			plan(bound, ChangeOf(b, nil), ChangeOf(nil, b), func() error { return st.DeleteRoleBinding(ctx, key) },
				func() error { _, err := st.PutRoleBinding(ctx, *b, true); return err })
		}
		want := fmt.Sprint(describe(New(st, changes...)))
		for _, write := range writes {
			st.Must(write())
		}
		if got := fmt.Sprint(describe(st)); got != want {
			t.Fatalf("the view had\n%s\nand the store has\n%s", want, got)
		}
	}
}
