package adapt

import (
	"errors"
	"slices"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn"
	"countersign.io/countersign/internal/authn/origin"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/store/storetest"
)

var _ Store = (*storetest.State)(nil)

// onlyRevocations has one of the added methods.
type onlyRevocations struct{ set *revocation.Set }

func (o onlyRevocations) Revocations() *revocation.Set { return o.set }

func TestOlderStateKeepsWhatItHas(t *testing.T) {
	given := onlyRevocations{new(revocation.Set)}
	if StateOf(given).Revocations() != given.set || CredentialsOf(given, nil).Revocations() != given.set {
		t.Error("the lack of other methods has turned off revocations")
	}
	if _, err := StateOf(given).Revoke(t.Context(), revocation.Record{}); !errors.Is(err, errors.ErrUnsupported) {
		t.Errorf("Revoke = %v, want ErrUnsupported", err)
	}
	if got := StoreOf(given); got != nil {
		t.Errorf("StoreOf = %v, want nil", got)
	}
}

// twoPages lists an ordinary entry, and then a downstream one.
type twoPages struct{ authn.Records }

func (twoPages) Entries(after string, _ int) ([]*identity.Entry, string) {
	if after == "" {
		return []*identity.Entry{{ID: "a", SPIFFEID: "site"}}, "a"
	}
	return []*identity.Entry{{ID: "b", SPIFFEID: "site", Downstream: true}}, ""
}

func TestScansReplaceIndexes(t *testing.T) {
	state := CredentialsOf(twoPages{}, nil)
	if got := state.Tagged(origin.Entries, 1); !slices.Equal(got, []string{"a", "b"}) {
		t.Errorf("Tagged = %v, want all entries", got)
	}
	if got := state.DownstreamEntries("site"); len(got) != 1 || got[0].ID != "b" {
		t.Errorf("DownstreamEntries = %v, want only b", got)
	}
	if got := state.DownstreamEntries("other"); got != nil {
		t.Errorf("DownstreamEntries of another ID = %v, want none", got)
	}
}
