package controller

import (
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

func TestConditionsRewordFrozenErrors(t *testing.T) {
	_, err := identity.ParsePattern("spiffe://example.org/shop*")
	if err == nil {
		t.Fatal("a star inside a segment was accepted, want an error")
	}
	if got, want := cut(err.Error()), "a prefix that ends in /*"; !strings.Contains(got, want) {
		t.Errorf("message = %q, want it to contain %q", got, want)
	}
	const other = "the API server did not answer"
	if got := cut(other); got != other {
		t.Errorf("message = %q, want it unchanged", got)
	}
}
