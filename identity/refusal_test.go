package identity

import (
	"errors"
	"fmt"
	"testing"
)

func TestRefusal(t *testing.T) {
	names := map[string]bool{"": true}
	for r := range Refusals {
		if names[r.Name()] {
			t.Errorf("refusal %d has no name of its own: %q", r, r.Name())
		}
		names[r.Name()] = true
	}
	err := fmt.Errorf("issuing: %w: why", RefusedNoEntry)
	if r, ok := RefusalOf(err); !ok || r != RefusedNoEntry || !errors.Is(err, ErrDenied) ||
		errors.Is(err, ErrUnavailable) || err.Error() != "issuing: permission denied: why" {
		t.Errorf("%v: %d %t", err, r, ok)
	}
	if _, ok := RefusalOf(fmt.Errorf("%w: no entry matches", ErrDenied)); ok {
		t.Error("a text counts as a reason")
	}
	err = RefusedToken.Mark(ErrInvalid)
	if r, _ := RefusalOf(err); r != RefusedToken || !errors.Is(err, ErrInvalid) || errors.Is(err, ErrUnauthenticated) ||
		err.Error() != ErrInvalid.Error() {
		t.Errorf("%v: %d", err, r)
	}
}
