package member

import (
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/secrets/vaultapi"
	"countersign.io/countersign/server/servertest"
)

func TestVaultTokenCapsLogins(t *testing.T) {
	m := servertest.NewMember(t).WithAuthorities()
	v := vaultSecrets{credentials: authn.New(authn.Config{Now: time.Now, State: m.State})}
	id, end := spiffeid.RequireFromPath(m.TD, "/web"), time.Now().Add(time.Minute)
	caller := vaultapi.Caller{ID: id, Until: end, Authority: m.State.Authorities()[0].ID, Expires: end}
	if _, p, err := v.principal(t.Context(), caller); err != nil || !p.Capped || !p.Until.Equal(end) {
		t.Errorf("capped %v until %v: %v", p.Capped, p.Until, err)
	}
}
