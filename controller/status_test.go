package controller

import (
	"strings"
	"testing"

	"countersign.io/countersign/api/errcode"
)

func TestConditionsRewordFrozenErrors(t *testing.T) {
	if got, want := cut(errcode.ErrClusterWideCall.Error()), "needs a cluster-wide role"; !strings.Contains(got, want) {
		t.Errorf("message = %q, want it to contain %q", got, want)
	}
	const other = "the API server did not answer"
	if got := cut(other); got != other {
		t.Errorf("message = %q, want it unchanged", got)
	}
}
