package member

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"

	"countersign.io/countersign/identity"
)

type fakeScale struct {
	first, n int
	err      error
}

func (f fakeScale) Ordinals(context.Context) (first, end int, err error) {
	return f.first, f.first + f.n, f.err
}

// TestSurplus: a member leaves the cluster when its StatefulSet was made smaller, and not when it is stopped, deleted,
// or cannot be asked about.
func TestSurplus(t *testing.T) {
	t.Parallel()
	gone := fmt.Errorf("StatefulSet: %w", identity.ErrNotFound)
	for _, c := range []struct {
		pod    string
		scale  fakeScale
		leaves bool
		fails  bool
	}{
		{"countersign-2", fakeScale{n: 3}, false, false},
		{"countersign-2", fakeScale{n: 2}, true, false},
		{"countersign-1", fakeScale{n: 1}, true, false},
		{"countersign-0", fakeScale{n: 1}, false, false},
		{"countersign-0", fakeScale{n: 0}, false, false},
		{"countersign-2", fakeScale{n: 0}, false, false},
		{"countersign-2", fakeScale{err: gone}, false, false},
		{"countersign-2", fakeScale{err: identity.ErrUnavailable}, false, true},
		{"countersign-7", fakeScale{first: 5, n: 3}, false, false},
		{"countersign-8", fakeScale{first: 5, n: 3}, true, false},
		{"countersign-4", fakeScale{first: 5, n: 3}, true, false},
		{"countersign-4", fakeScale{first: 5}, false, false},
		{"other-2", fakeScale{n: 1}, false, false},
	} {
		leaves, err := surplus(t.Context(), c.scale, "countersign")
		if leaves(c.pod) != c.leaves || (err != nil) != c.fails {
			t.Errorf("%s of %+v: leaves %v, %v", c.pod, c.scale, leaves(c.pod), err)
		}
	}
}

// lossyScale wants one member, and loses its first answers.
type lossyScale struct{ lost int }

func (l *lossyScale) Ordinals(ctx context.Context) (first, end int, err error) {
	if l.lost--; l.lost >= 0 {
		<-ctx.Done()
	}
	if ctx.Err() != nil {
		return 0, 0, ctx.Err()
	}
	return 0, 1, nil
}

// TestSurplusAfterLostAnswers checks that a member still leaves when the API server answers only its third question.
func TestSurplusAfterLostAnswers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		leaves, err := surplus(t.Context(), &lossyScale{lost: 2}, "countersign")
		if err != nil || !leaves("countersign-2") {
			t.Errorf("the member keeps its vote: %v", err)
		}
	})
}
