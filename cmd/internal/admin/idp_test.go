package admin

import (
	"os"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/testing/idptest"
)

// startIssuer is "issuer". It sets $ISSUER, and writes ca.pem, jwks.json, token and another tenant's foreign-token.
func startIssuer(t *testing.T, ts *testscript.TestScript, _ []string) {
	i := idptest.New(t)
	ts.Setenv("ISSUER", i.URL)
	for name, data := range map[string][]byte{
		"ca.pem": i.CA, "jwks.json": i.JWKS(), "token": []byte(i.Token(nil)),
		"foreign-token": []byte(i.Token(map[string]any{"repository_owner_id": "1"})),
	} {
		ts.Check(os.WriteFile(ts.MkAbs(name), data, 0o600))
	}
}

func TestProviderTableSaysWhomAProviderAdmits(t *testing.T) {
	for want, p := range map[string]*adminv1.Provider{"workloads": {}, "workloads,agents": {Agents: true}} {
		if got := providerTable(p).Rows[0][1]; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
