package secrets

import (
	"bytes"
	"crypto/sha256"
	"testing"

	secretv1 "countersign.io/countersign/api/secret/v1"
)

func TestSetMergesTheCA(t *testing.T) {
	s := NewSet([]Item{
		{Selector{shop, ""}, "all", nil}, {Selector{shop, "ca"}, "ca", nil}, {Selector{shop, "port"}, "port", nil},
	})
	s.Apply(State{Name: shop, Secret: &secretv1.Secret{Id: "one", Value: []byte(`{"ca":"old","port":5}`)}})
	for _, ca := range []string{"new", ""} {
		s.Apply(State{Name: shop, Secret: &secretv1.Secret{Id: "one", Ca: ca}})
		for key, want := range map[string]string{"all": `{"ca":"new","port":5}`, "ca": "new", "port": "5"} {
			if got := string(s.Values()[key]); got != want {
				t.Errorf("after the CA %q, %s is %q, want %q", ca, key, got, want)
			}
		}
	}
}

func TestOnlyReloadedCAsAreAcknowledged(t *testing.T) {
	whole, confirmed := &secretv1.Secret{Value: []byte(`{"ca":"roots"}`)}, &secretv1.Secret{Ca: "roots"}
	for name, c := range map[string]struct {
		held         *secretv1.Secret
		use          *secretv1.Use
		merges, want bool
	}{
		"a file":                        {whole, &secretv1.Use{Field: "ca"}, false, true},
		"another field in a variable":   {whole, &secretv1.Use{Field: "url", Variable: true}, true, true},
		"a variable":                    {whole, &secretv1.Use{Field: "ca", Variable: true}, true, false},
		"the whole login in a variable": {whole, &secretv1.Use{Variable: true}, true, false},
		"after the agent's restart":     {confirmed, &secretv1.Use{Field: "ca"}, true, true},
		"the same with an old follower": {confirmed, &secretv1.Use{Field: "ca"}, false, false},
	} {
		e := &entry{entryKey: entryKey{name: shop}, content: content{secret: c.held}}
		f := &follower{mergesCA: c.merges, names: []followed{{entry: e, held: holding{uses: []*secretv1.Use{c.use}}}}}
		e.followers = map[*follower]struct{}{f: {}}

		req, digest := &secretv1.ReadSecretRequest{}, sha256.Sum256([]byte("roots"))
		e.reportCA(req)
		if req.ReloadsCa != c.want || !bytes.Equal(req.CaDigest, digest[:]) {
			t.Errorf("%s: the request is %v, want the digest of the CA and reloads_ca = %v", name, req, c.want)
		}
	}
}
