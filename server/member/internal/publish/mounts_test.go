package publish

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

const homeSettings = "cluster: main, namespace: home"

func mountsOf(t *testing.T, settings string) *Mounts {
	t.Helper()
	text := "version: 1\ntrust_domain: example.org\nname: a\nkubernetes: {" + settings + "}\n"
	c, err := config.ParseServer("test", []byte(text))
	if err != nil {
		t.Fatal(err)
	}
	return NewMounts(c.Kubernetes)
}

func TestMountsFollowTheSettings(t *testing.T) {
	for settings, want := range map[string]struct{ x509, jwt time.Duration }{
		"":           {0, 0},
		homeSettings: {8 * time.Minute, 3 * time.Minute},

		homeSettings + ", bundle: {config_map: off}":                            {8 * time.Minute, 0},
		homeSettings + ", bundle: {cluster_trust_bundle: off}":                  {3 * time.Minute, 3 * time.Minute},
		homeSettings + ", bundle: {config_map: off, cluster_trust_bundle: off}": {0, 0},
	} {
		m := mountsOf(t, settings)
		for kind, want := range map[identity.AuthorityKind]time.Duration{
			identity.AuthorityX509: want.x509, identity.AuthorityJWT: want.jwt,
		} {
			if got, err := m.TimeLeft(kind, "key"); got != want || (err != nil) != (want > 0) {
				t.Errorf("with {%s}, an unwritten %s key needs %v (%v), want %v", settings, kind, got, err, want)
			}
		}
	}
}

func TestMountsCountFromAConfirmedWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := mountsOf(t, homeSettings+", bundle: {namespaces: bundle=yes}")
		want := func(root string, left time.Duration, lacking string) {
			t.Helper()
			got, err := m.TimeLeft(identity.AuthorityX509, root)
			hasOtherReason := err != nil && !strings.Contains(err.Error(), lacking)
			if got != left || (err == nil) != (lacking == "") || hasOtherReason {
				t.Fatalf("the %s root needs %v (%v), want %v (%s)", root, got, err, left, lacking)
			}
		}
		old := &identity.Bundle{X509: [][]byte{[]byte("old")}}
		both := &identity.Bundle{X509: [][]byte{[]byte("old"), []byte("new")}, JWT: map[string][]byte{"kid": nil}}
		denied := errors.New("denied")

		m.WroteConfigMap("home", old, nil)
		m.WroteTrustBundle(old, nil)
		want("old", 8*time.Minute, "other namespaces")
		m.WroteConfigMap("", old, nil)
		m.WroteConfigMap("shop", old, nil)

		m.WroteConfigMap("home", both, nil)
		m.WroteConfigMap("", both, nil)
		m.WroteConfigMap("shop", both, denied)
		m.WroteTrustBundle(nil, denied)
		time.Sleep(time.Hour)
		want("old", 0, "")
		want("new", 8*time.Minute, "the ClusterTrustBundle may not have the new key: denied")

		m.WroteTrustBundle(both, nil)
		time.Sleep(time.Minute)
		want("new", 7*time.Minute, "namespace shop")
		m.WroteConfigMap("shop", both, nil)
		time.Sleep(6 * time.Minute)

		// A repeated write, a later failure and a new namespace do not start the wait again.
		m.WroteTrustBundle(both, nil)
		m.WroteConfigMap("shop", nil, denied)
		m.WroteConfigMap("build", both, nil)
		want("new", time.Minute, "")
		if left, err := m.TimeLeft(identity.AuthorityJWT, "kid"); left != 0 || err != nil {
			t.Errorf("the JWT key needs %v (%v), want no more time", left, err)
		}

		// The API server has no ClusterTrustBundles.
		m.WroteTrustBundle(nil, nil)
		want("new", 0, "")

		// A namespace is deleted while another member leads.
		m.WroteConfigMap("deleted", nil, denied)
		want("new", 3*time.Minute, "namespace deleted")
		m.ForgetOtherNamespaces()
		want("new", 3*time.Minute, "other namespaces")
		m.WroteConfigMap("", both, nil)
		time.Sleep(3 * time.Minute)
		want("new", 0, "")
	})
}
