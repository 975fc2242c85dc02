package authority

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func TestOneKeyTooManyForTheUpstream(t *testing.T) {
	all := []identity.Authority{
		{ID: "root", Kind: identity.AuthorityX509, State: identity.AuthorityActive},
		{ID: "revoked", Kind: identity.AuthorityJWT, State: identity.AuthorityRevoked},
	}
	for i := range maxDownstreamKeys - 1 {
		all = append(all, identity.Authority{
			ID: fmt.Sprint("retired-", i), Kind: identity.AuthorityJWT, State: identity.AuthorityRetiring,
			RetiredAt: time.Unix(int64(1000+i), 0),
		})
	}
	for _, step := range []struct {
		state  identity.AuthorityState
		oldest bool
	}{{identity.AuthorityActive, true}, {identity.AuthorityPrepared, false}} {
		all = append(all, identity.Authority{ID: string(step.state), Kind: identity.AuthorityJWT, State: step.state})
		var ids []string
		for _, k := range keysForUpstream(all) {
			ids = append(ids, k.ID)
		}
		if len(ids) != maxDownstreamKeys || slices.Contains(ids, "retired-0") != step.oldest ||
			!slices.Contains(ids, string(step.state)) || !slices.Contains(ids, string(identity.AuthorityActive)) {
			t.Errorf("after adding the %s key: %q", step.state, ids)
		}
	}
}
