package ca

import (
	"errors"
	"strings"
	"testing"
)

// Go 1.27 cannot parse some roots that earlier releases have stored beside the one that they used.
func TestStoredAuthorityNeedsOnlyItsOwnRoot(t *testing.T) {
	r := newRig(t)
	a := r.mustUnder(t, newAbove(t, r.clock.now))
	a.Roots = append(a.Roots, []byte("unreadable"))
	if err := errors.Join(r.set(a, r.j), r.Ready()); err != nil {
		t.Errorf("got the error %v, want an authority that signs", err)
	}

	a.Roots = [][]byte{[]byte("unreadable"), a.Roots[0]}
	if err := r.set(a, r.j); err == nil || !strings.Contains(err.Error(), "root 1") {
		t.Errorf("got the error %v, want one that names the unreadable root", err)
	}
}
