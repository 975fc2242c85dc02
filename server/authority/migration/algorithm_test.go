package migration

import (
	"strings"
	"testing"
	"time"

	"github.com/spiffe/spire-api-sdk/proto/spire/api/types"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/spiretest"
)

func TestWarnsOfAnotherJWTAlgorithm(t *testing.T) {
	w := newWorld(t).start()
	for _, c := range []struct {
		theirs []identity.Algorithm
		want   string
	}{
		{[]identity.Algorithm{identity.P384}, "with ES384, but this cluster signs them with ES256"},
		{[]identity.Algorithm{identity.P256}, ""},
		{[]identity.Algorithm{identity.RSA2048}, "with RS256, but this cluster signs them with ES256"},
		{[]identity.Algorithm{identity.P384, identity.P256}, ""},
		{nil, ""},
	} {
		var keys []*types.JWTKey
		for _, algorithm := range c.theirs {
			key, _, err := ca.NewJWTAuthority(algorithm, time.Hour, w.Now)
			w.State.Must(err)
			keys = append(keys, &types.JWTKey{KeyId: key.ID, PublicKey: key.PublicKey})
		}
		w.spire.Edit(func(s *spiretest.State) { s.Bundle.JwtAuthorities = keys })
		started, err := w.StartMigration(t.Context(), w.request())
		w.State.Must(err)

		for _, got := range []string{strings.Join(started.Notes, "\n"), w.findings()} {
			if !strings.Contains(got, c.want) || strings.Contains(got, "SPIRE signs JWT-SVIDs") != (c.want != "") {
				t.Errorf("with the keys %v in SPIRE, got %q, want %q", c.theirs, got, c.want)
			}
		}
	}
}
