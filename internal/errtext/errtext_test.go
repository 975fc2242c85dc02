package errtext

import "testing"

func TestOnePrefix(t *testing.T) {
	for line, want := range map[string]string{
		"invalid input: reading: invalid input: invalid input: empty": "invalid input: reading: empty",
		"invalid input: no issuer; invalid input: no keys":            "invalid input: no issuer; no keys",
		"precondition failed: seal.key: invalid input: empty":         "precondition failed: seal.key: empty",
		"unavailable: it is unavailable: wait":                        "unavailable: it is unavailable: wait",
	} {
		if got := OnePrefix(line); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
