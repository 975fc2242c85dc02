package member

import (
	"testing"

	"countersign.io/countersign/server/calls/peers"
)

func TestMemberReportsItsLifetimes(t *testing.T) {
	t.Parallel()
	m := startHere(t, shortDir(t), "m1", "x509_ttl: 720m\n", func(*member) {})

	info, err := peers.ParseMemberInfo(m.info())
	if err != nil {
		t.Fatal(err)
	}
	got := info.Settings
	for name, want := range map[string]string{"x509_ttl": "12h", "jwt_ttl": "5m", "vault_api.token_ttl": ""} {
		if got[name] != want {
			t.Errorf("%s is reported as %q, want %q", name, got[name], want)
		}
	}
}
