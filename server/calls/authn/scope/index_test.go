package scope

import (
	"fmt"
	"slices"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/storetest/randomrecords"
)

func TestIndexesAgreeWithTheWholeSet(t *testing.T) {
	pairs := 0
	for seed := range uint64(30) {
		random := randomrecords.New(seed)
		var all Set
		var records []any
		for i := range 20 {
			name := fmt.Sprint(i)
			all = append(all, random.Scope(name))
			records = append(records, random.Entry(name), random.Intention(name), random.Policy(), random.Account(name))
		}

		scopes := NewIndex(all)
		for _, record := range records {
			if got, want := scopes.For(record).Holding(record), all.Holding(record); !slices.Equal(got, want) {
				t.Fatalf("seed %d: the scopes that hold %+v = %v, want %v", seed, record, got, want)
			}
			e, ok := record.(*identity.Entry)
			if !ok {
				continue
			}
			if got, want := scopes.OwnerOfIDs(e), all.OwnerOfIDs(e); got != want {
				t.Fatalf("seed %d: the owner of the IDs of %+v = %v, want %v", seed, e, got, want)
			}
			want := slices.DeleteFunc(slices.Clone(all), func(s *identity.Scope) bool {
				return !Set{s}.HasWorkload(e.Selectors)
			})
			if got := scopes.WithWorkload(e.Selectors); !slices.Equal(got, want) {
				t.Fatalf("seed %d: the workloads of %+v are in %s, want %s", seed, e, got, want)
			}
		}

		indexed := NewRecords(records)
		for _, s := range all {
			want := slices.DeleteFunc(slices.Clone(records), func(record any) bool { return !Set{s}.Holds(record) })
			if got := indexed.Within(s); !slices.Equal(got, want) {
				t.Fatalf("seed %d: the records within %+v = %v, want %v", seed, s, got, want)
			}
			pairs += len(want)
		}
	}
	if pairs < 1000 {
		t.Errorf("the scopes held only %d records, want at least 1000", pairs)
	}
}

func TestIndexesSkipOtherTeams(t *testing.T) {
	for name, share := range map[string]func(*identity.Scope){
		"nothing":         func(*identity.Scope) {},
		"their IDs":       func(s *identity.Scope) { s.IDs = []identity.Pattern{td + "/ns/*"} },
		"their selectors": func(s *identity.Scope) { s.Selectors = selectors("k8s:sa:web") },
	} {
		var all Set
		var records []any
		for i := range 100 {
			s := team(fmt.Sprint("t", i))
			share(s)
			all = append(all, s)
			records = append(records, entry("k8s:sa:web k8s:ns:"+s.Name, "/ns/"+s.Name+"/web"))
		}
		if got := NewIndex(all).For(records[7]); len(got) != 1 {
			t.Errorf("teams that share %s: an entry is compared with %d scopes, want 1", name, len(got))
		}
		if got := NewRecords(records).candidates(all[7]); len(got) != 1 {
			t.Errorf("teams that share %s: a scope is compared with %d entries, want 1", name, len(got))
		}
	}
}
