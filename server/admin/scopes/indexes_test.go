package scopes

import (
	"fmt"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/orphaned"
	"countersign.io/countersign/store/storetest"
	"countersign.io/countersign/store/storetest/randomrecords"
)

// scanStranded is inventory.strand without an index.
func scanStranded(in *inventory, all scope.Set, old, next *identity.Scope) (r effects.Report) {
	var lost, handedOver []string
	was, is := scope.Set{old}, scope.Set{next}
	others := slices.DeleteFunc(slices.Clone(all), func(s *identity.Scope) bool { return s.Name == old.Name })
	for _, record := range in.records {
		managed := was.Manages(record, in.defaults)
		switch {
		case !was.Holds(record), is.Manages(record, in.defaults):
		case !others.Manages(record, in.defaults):
			r.Stranded = append(r.Stranded, orphaned.Note{Record: scope.NameOf(record), Scopes: []string{old.Name}})
			if managed {
				lost = append(lost, effects.Describe(record))
			}
		case managed && is.HasID(granteeOf(record)):
			handedOver = append(handedOver, effects.Describe(record))
		}
	}

	r.WarnStranded(lost)
	if len(handedOver) > 0 {
		r.Warn(warning.ScopeStrands, "these records move to another scope and stay in effect, so scope %s keeps its "+
			"access until they are deleted: %s", old.Name, effects.Some(handedOver))
	}
	return r
}

func TestIndexesAgreeWithASearchThroughAllRecords(t *testing.T) {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	empty, service, warned := storetest.New(t, td, store.Level), New(Config{TrustDomain: td}), 0
	for seed := range uint64(40) {
		random := randomrecords.New(seed)
		v := view.New(empty, view.ChangeOf(nil, &identity.KubeCluster{Name: "north", DefaultID: random.Path()}))
		admins := map[string][]string{}
		for i := range 30 {
			name, team := fmt.Sprintf("r%02d", i), fmt.Sprintf("r%02d", random.IntN(5))
			admin := random.Entry("admin-" + name)
			admin.AdminRole, admin.AdminScope = identity.AdminReader, team
			binding := &identity.RoleBinding{Name: name, Role: identity.AdminReader, Scope: team}
			admins[team] = append(admins[team], "role binding "+name+" (reader)",
				fmt.Sprintf("entry %s for %s (reader)", admin.ID, admin.SPIFFEID))

			for _, record := range []any{
				admin, binding, random.Entry(name), random.Intention(name), random.Policy(), random.Account(name),
			} {
				v.Changes = append(v.Changes, view.Change{New: record})
			}
			if i < 5 {
				v.Changes = append(v.Changes, view.ChangeOf(nil, random.Scope(name)))
			}
		}

		in, roles, all := service.takeInventory(v, time.Time{}), grantsIn(v), scope.SetOf(v.Scopes())
		for _, old := range all {
			for _, next := range []*identity.Scope{{}, random.Scope(old.Name)} {
				var got effects.Report
				in.strand(&got, old, next)
				if want := scanStranded(in, all, old, next); !reflect.DeepEqual(got, want) {
					t.Fatalf("seed %d: the change from %+v to %+v gives %+v, want %+v", seed, old, next, got, want)
				}
				warned += len(got.Warnings)
			}

			want := slices.Sorted(slices.Values(admins[old.Name]))
			if got, ended := roles.adminsOf(old); !slices.Equal(got, want) || len(ended) > 0 {
				t.Fatalf("seed %d: the admins of %s = %q and %q, want only %q", seed, old.Name, got, ended, want)
			}
		}
	}
	if warned < 100 {
		t.Errorf("the changes had only %d warnings, want at least 100", warned)
	}
}
