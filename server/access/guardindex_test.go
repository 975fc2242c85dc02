package access

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/pages"
	"countersign.io/countersign/store/storetest"
	"countersign.io/countersign/store/storetest/randomrecords"
)

// future has the reads of a view, and the other methods of the store.
type future struct {
	*view.View
	present
}

type present struct{ *storetest.State }

// scanGuard is CheckGuard without an index. It returns the record that refuses the guard, or else the entries.
func scanGuard(s *Service, p identity.Pattern) (entries []string, refusing string) {
	for _, a := range s.cfg.State.ACMEAccounts() {
		if keyedByOthers(&a) && slices.Contains(identity.PatternsOf(a.SPIFFEID), p) {
			return nil, "account " + a.Name + " "
		}
	}
	for e := range pages.All(s.cfg.State.Entries) {
		if e.Expired(s.cfg.Now()) || !MayGive(e.SPIFFEID, e.Selectors, p) {
			continue
		}
		if s.openToOthers(e) != "" {
			return nil, "entry " + e.ID + " "
		}
		entries = append(entries, e.ID)
	}
	return entries, ""
}

func compareWithScans(t *testing.T, s *Service, random randomrecords.Source) {
	t.Helper()
	policies := s.cfg.State.GuardedSecretPolicies()
	for range 30 {
		e := random.Entry("")
		gives := slices.ContainsFunc(policies, func(p secret.Policy) bool {
			return !p.Deny && MayGive(e.SPIFFEID, e.Selectors, p.ID)
		})
		if got := s.mayGiveGuarded(e.SPIFFEID, e.Selectors); got != gives {
			t.Fatalf("%+v may give a guarded ID = %t, want %t", e, got, gives)
		}

		prefix := random.Pick(random.Prefix(), random.Prefix(), secret.Root, "", "/a/", "a/*", "a*")
		want := unreserved()
		if i := slices.IndexFunc(policies, func(p secret.Policy) bool {
			return secret.Covers(p.Prefix, prefix) || secret.Covers(prefix, p.Prefix)
		}); i >= 0 {
			want = verdict{reason: overlapsGuard, subject: policies[i].Key()}
		}
		if got := s.policyRole(&adminv1.SecretPolicy{Prefix: prefix}); got != want {
			t.Fatalf("the verdict on a policy for %q = %+v, want %+v", prefix, got, want)
		}

		p := random.Pattern()
		entries, refusing := scanGuard(s, p)
		got, err := s.CheckGuard(p)
		sameRefusal := (err == nil) == (refusing == "") && strings.Contains(fmt.Sprint(err), refusing)
		if !slices.Equal(got, entries) || !sameRefusal {
			t.Fatalf("CheckGuard(%s) = %v, %v, want %v and a refusal by %q", p, got, err, entries, refusing)
		}
	}
}

// The same Service judges after each write, so an index that outlives its revision fails too.
func TestGuardsAgreeWithASearchThroughAllRecords(t *testing.T) {
	for seed := range uint64(4) {
		m, s := withAdmins(t)
		st, random := m.State, randomrecords.New(seed)
		for round := range 12 {
			e := random.Entry(fmt.Sprintf("e%d", random.IntN(8)))
			e.ManagedBy = random.Pick("", "", "", "kind/main/a")
			old, _ := st.Entry(e.ID)
			gone, _ := st.Entry(fmt.Sprintf("e%d", random.IntN(8)))
			policy, account := random.Policy(), random.Account(fmt.Sprintf("a%d", round))
			account.ACMERules = identity.ACMERules{
				DNSNames: []string{"a.test"}, Challenges: []string{"none"}, TTL: time.Hour, MaxClients: 1,
			}
			account.ACMEBinding = identity.ACMEBinding{
				KeyID: account.Name, SealedKey: []byte("sealed"), BySecurity: random.IntN(2) == 0,
			}

			changes := []view.Change{view.ChangeOf(old, e), view.ChangeOf(nil, account)}
			if oldPolicy, _ := st.SecretPolicy(policy.Prefix, policy.ID); oldPolicy == nil {
				changes = append(changes, view.ChangeOf(nil, policy))
			}
			deletes := gone != nil && gone.ID != e.ID
			if deletes {
				changes = append(changes, view.ChangeOf(gone, nil))
			}
			compareWithScans(t, s.With(future{view.New(st, changes...), present{st}}, noneIsLoose), random)

			if deletes {
				st.Must(st.DeleteEntry(t.Context(), gone.ID))
			}
			if old == nil {
				st.Must(servertest.ErrOf(st.CreateEntry(t.Context(), m.Now, *e)))
			} else {
				st.Must(servertest.ErrOf(st.UpdateEntry(t.Context(), m.Now, *e, 0)))
			}
			st.Must(servertest.ErrOf(st.SetSecretPolicy(t.Context(), *policy, true)))
			compareWithScans(t, s, random)

			st.Must(servertest.ErrOf(st.CreateACMEAccount(t.Context(), *account)))
			compareWithScans(t, s, random)
		}
	}
}
