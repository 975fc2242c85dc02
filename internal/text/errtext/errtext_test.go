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

func TestSplitFaults(t *testing.T) {
	for message, want := range map[string]string{
		"invalid input: a; invalid input: b": "invalid input: a\nAlso: b",
		"invalid input: a; b":                "invalid input: a; b",
		`name "a; invalid input: b"`:         `name "a; invalid input: b"`,
	} {
		if got := SplitFaults(message); got != want {
			t.Errorf("SplitFaults(%q) = %q, want %q", message, got, want)
		}
	}
}
