package cli

import "testing"

func TestOnePrefix(t *testing.T) {
	got := onePrefix("invalid input: reading: invalid input: invalid input: empty")
	if want := "invalid input: reading: empty"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
