package apply

import (
	"errors"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/oldtext"
)

func TestInvalidOwnerIsQuotedWithoutItsScope(t *testing.T) {
	err := checkOptions(&adminv1.ApplyOptions{Owner: "a/b@shop"})
	if !errors.Is(err, identity.ErrInvalid) {
		t.Fatalf("got %v, want an invalid owner", err)
	}
	oldtext.OwnerWithScope.Then(`a/b@shop"`).Check(t, err.Error())
}
