package apply

import (
	"context"
	"errors"
	"math"
	"strconv"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/change/manifest"
	"countersign.io/countersign/store/txn"
)

func namedScopes(n int) (records []manifest.Record, values []any) {
	for i := range n {
		s := &identity.Scope{Name: strconv.Itoa(i), ManagedBy: "git"}
		records, values = append(records, manifest.Record{Value: s}), append(values, s)
	}
	return records, values
}

func TestChangesAreCountedBeforeTheyAreMade(t *testing.T) {
	const room = 10 // that the changes of other kinds have left
	gone, cancel := context.WithCancel(t.Context())
	cancel()
	for _, row := range []struct {
		name                        string
		ctx                         context.Context
		stored, inFiles             int
		wantNormalized, wantChanges int
		want                        error
	}{
		{"as many creations as fit", t.Context(), 0, room, room, room, nil},
		{"too many creations", t.Context(), 0, 100, room + 1, 0, errTooManyChanges},
		{"unchanged records do not count", t.Context(), 100, 100 + room, 100 + room, room, nil},
		{"too many deletions", t.Context(), room + 1, 0, 0, 0, errTooManyChanges},
		{"the caller has gone", gone, 0, room, 0, 0, context.Canceled},
	} {
		k, normalized := teamScopes(), 0
		k.normalize = func(_ *run, s *identity.Scope) (*identity.Scope, error) {
			normalized++
			return new(*s), nil
		}
		records, _ := namedScopes(row.inFiles)
		_, stored := namedScopes(row.stored)
		x := &run{
			options: &adminv1.ApplyOptions{Owner: "git", Prune: true}, sees: func(any) bool { return true },
			present: map[*manifest.Kind][]any{k.file(): stored}, changes: make([]*change, txn.MaxSteps-room),
		}

		err := newBudget(math.MaxInt64).run(t.Context(), false, func(_ context.Context, l *lease) error {
			x.memory = l
			return k.match(row.ctx, x, records)
		})
		changes := len(x.changes) - (txn.MaxSteps - room)
		if !errors.Is(err, row.want) || normalized != row.wantNormalized || changes != row.wantChanges {
			t.Errorf("%s: got %v after %d records and %d changes, want %v after %d and %d",
				row.name, err, normalized, changes, row.want, row.wantNormalized, row.wantChanges)
		}
	}
}

// "intention create -f" meets this limit too, and has no --prune.
func TestLimitOfAKindNamesPruneOnlyIfItIsSet(t *testing.T) {
	for prune, want := range map[bool]string{false: "in smaller parts", true: "in smaller parts, without --prune"} {
		x := &run{options: &adminv1.ApplyOptions{Prune: prune}}
		m := &matcher[identity.Intention]{kind: intentions(), x: x}

		err := m.admit(maxIntentionChanges + 1)
		if !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("prune %t: got %v, want a refusal of the input", prune, err)
		}
		if len(x.faults) != 1 || !strings.HasSuffix(x.faults[0], want) {
			t.Errorf("prune %t: got the faults %q, want one that ends with %q", prune, x.faults, want)
		}
	}
}
