package rootcert

import (
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/internal/testing/roottest"
)

func TestComparisons(t *testing.T) {
	root, damaged := roottest.New(t), []byte("damaged")
	newCluster := func() []byte {
		td := spiffeid.RequireTrustDomainFromString("example.org")
		a, err := ca.NewX509AuthorityAt(td, root.Key, "pkcs11:object=root", 24*time.Hour, time.Now())
		if err != nil {
			t.Fatal(err)
		}
		return a.Cert
	}
	for name, c := range map[string]struct {
		a, b          []byte
		same, sameKey bool
	}{
		"the same certificate":           {root.Raw, root.Raw, true, true},
		"an extended certificate":        {root.Raw, root.Extended(t).Raw, true, true},
		"the key under another name":     {root.Raw, root.Renamed(t).Raw, false, true},
		"a new cluster with the old key": {newCluster(), newCluster(), false, true},
		"the name with another key":      {root.Raw, roottest.New(t).Raw, false, false},
		"the same damaged certificate":   {damaged, damaged, true, true},
		"a damaged and a whole one":      {damaged[1:], root.Raw, false, false},
		"two damaged certificates":       {damaged[1:], damaged[2:], false, false},
	} {
		if got := In(c.a, damaged, c.b); got != c.same {
			t.Errorf("%s: In = %t, want %t", name, got, c.same)
		}
		if got := KeyIn(c.a, damaged, c.b); got != c.sameKey {
			t.Errorf("%s: KeyIn = %t, want %t", name, got, c.sameKey)
		}
	}
}
