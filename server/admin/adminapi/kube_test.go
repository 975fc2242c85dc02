package adminapi

import (
	"errors"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/store/storetest"
)

// kubeRecords is a state with the given clusters and entries, which nothing has validated.
type kubeRecords struct {
	*storetest.State
	clusters []identity.KubeCluster
	entries  []*identity.Entry
}

func (s kubeRecords) KubeClusters() []identity.KubeCluster {
	return append([]identity.KubeCluster(nil), s.clusters...)
}

func (s kubeRecords) Entries(string, int) ([]*identity.Entry, string) { return s.entries, "" }

func serviceWith(t *testing.T, records kubeRecords) *Service {
	t.Helper()
	r := newRotor(t)
	cfg := r.srv.cfg
	records.State = r.State
	cfg.State = records
	return New(cfg)
}

func TestOnlyANewConflictOfIssuersIsRejected(t *testing.T) {
	type cluster = identity.KubeCluster
	keys := idptest.New(t).JWKS()
	keyed := func(name, issuer string) *cluster { return &cluster{Name: name, Issuer: issuer, JWKS: keys} }
	keyless := func(name, issuer string) *cluster {
		return &cluster{Name: name, Issuer: issuer, Kubeconfig: "/nowhere", TokenReview: true}
	}

	for name, c := range map[string]struct {
		other, old, next *cluster
		want             error
	}{
		"stored conflict": {keyless("a", "same"), keyed("b", "same"), keyed("b", "same"), nil},
		"added keys":      {keyless("a", "same"), keyless("b", "same"), keyed("b", "same"), nil},
		"new cluster":     {keyless("a", "same"), nil, keyed("b", "same"), identity.ErrInvalid},
		"new issuer":      {keyless("a", "same"), keyed("b", "own"), keyed("b", "same"), identity.ErrInvalid},
		"removed keys":    {keyed("a", "same"), keyed("b", "same"), keyless("b", "same"), identity.ErrInvalid},
	} {
		s := serviceWith(t, kubeRecords{clusters: []cluster{*c.other}})
		if err := s.checkUsable(c.old, *c.next); !errors.Is(err, c.want) || errors.Is(err, identity.ErrUnavailable) {
			t.Errorf("%s: got %v, want only %v", name, err, c.want)
		}
	}
}

func TestAJoinedClustersKeyUnderAnotherIssuerWarns(t *testing.T) {
	type cluster = identity.KubeCluster
	keys := idptest.New(t).JWKS()
	joined := cluster{Name: "west", Issuer: "https://west.test", Audience: "a", Kubeconfig: identity.KubeconfigJoined}
	joined.Credential.JWKS = keys
	added := cluster{Name: "west", Issuer: "https://west.test", Audience: "a", JWKS: keys}

	for name, c := range map[string]struct {
		stored, next cluster
		warns        bool
	}{
		"same key":     {joined, cluster{Name: "twin", Audience: "a", JWKS: keys}, true},
		"own key":      {joined, cluster{Name: "twin", Audience: "a", JWKS: idptest.New(t).JWKS()}, false},
		"own audience": {joined, cluster{Name: "twin", Audience: "b", JWKS: keys}, false},
		"replacement":  {joined, cluster{Name: "west", Audience: "a", JWKS: keys}, false},
		"not joined":   {added, cluster{Name: "twin", Audience: "a", JWKS: keys}, false},
	} {
		var r effects.Report
		c.next.Issuer = "https://twin.test"
		serviceWith(t, kubeRecords{clusters: []cluster{c.stored}}).warnOfTwins(&r, &c.next)
		if got := strings.Join(r.Texts(), "\n"); strings.Contains(got, "cannot be joined again") != c.warns {
			t.Errorf("%s: got %q, want a warning: %t", name, got, c.warns)
		}
	}
}
