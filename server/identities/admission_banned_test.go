package identities_test

import (
	"crypto"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/store/storetest"
)

// A ban covers the machine: all past and future agents of its certificates. Only a token made after the ban readmits
// it.
func TestBanIsOfTheMachine(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	put := func(a identity.Agent, err error) identity.Agent {
		t.Helper()
		if err == nil {
			a, err = w.State.PutAgent(servertest.Context(t), a)
		}
		if err != nil {
			t.Fatal(err)
		}
		return a
	}
	pop := func(kube, cn, fingerprint string) identity.Agent {
		a, err := node.X509PopAgent(w.TD, kube, cn, fingerprint, time.Now())
		return put(a, err)
	}
	join := func(id, kubeNode string) identity.Agent {
		token := identity.JoinToken{ID: id, Purpose: identity.JoinAgent}
		if kubeNode != "" {
			token.KubeCluster, token.KubeNode = world.Cluster, kubeNode
		}
		a, err := node.JoinAgent(w.TD, token, time.Now())
		return put(a, err)
	}
	renew := func(a identity.Agent) error {
		_, pub := servertest.NewKey(t)
		_, err := nodev1.NewNodeClient(w.Dial(t, w.Certificate(t, spiffeid.RequireFromString(a.ID).Path()))).
			Renew(servertest.Context(t), &nodev1.RenewRequest{PublicKey: pub})
		return err
	}
	bad := []identity.Agent{pop(world.Cluster, "node-1", "aa"), pop("", "host.example.org", "cc")}
	out := []identity.Agent{pop(world.Cluster, "node-1", "bb"), join("before", "node-1"), pop("", "host.example.org",
		"dd")}
	in := []identity.Agent{
		pop(world.Cluster, "node-2", "ee"), pop("", "other.example.org", "ff"), pop("", "", "ab"), join("anywhere", ""),
	}
	for _, a := range append(append(append([]identity.Agent(nil), bad...), out...), in...) {
		if err := renew(a); err != nil {
			t.Fatalf("%s: %v", a.ID, err)
		}
	}
	preview, err := adminv1.NewPreviewClient(world.DialWith(t, w.Socket, insecure.NewCredentials())).
		BanAgent(servertest.Context(t), &adminv1.NameRequest{Name: bad[0].ID})
	if err != nil {
		t.Fatal(err)
	}
	said := strings.Join(preview.Effects, "\n")
	if !strings.Contains(said, out[0].ID+" would be shut out too") ||
		strings.Contains(said, in[0].ID) {
		t.Errorf("the preview says:\n%s", said)
	}
	for _, a := range bad {
		if _, err := w.Admin(t).BanAgent(servertest.Context(t), &adminv1.NameRequest{Name: a.ID}); err != nil {
			t.Fatal(err)
		}
	}
	for _, a := range append(bad, out...) {
		servertest.WantCode(t, renew(a), codes.PermissionDenied, "banned", "countersign token create --agent")
		if g, err := w.Admin(t).GetAgent(servertest.Context(t), &adminv1.NameRequest{Name: a.ID}); err != nil ||
			!g.Banned {
			t.Errorf("%s is shown as an agent: %v, %v", a.ID, g, err)
		}
	}
	// A member that knows the ban refuses the machine's next certificate at once.
	for _, next := range []struct{ kube, cn string }{{world.Cluster, "node-1"}, {"", "host.example.org"}} {
		a, err := node.X509PopAgent(w.TD, next.kube, next.cn, "ac", time.Now())
		if err != nil {
			t.Fatal(err)
		}
		if _, err := w.Services.Admission.RecordAgent(servertest.Context(t), a); err == nil {
			t.Errorf("the next certificate of %s is let in", next.cn)
		}
	}
	for _, a := range append(in, join("after", "node-1")) {
		if err := renew(a); err != nil {
			t.Errorf("%s is shut out too: %v", a.ID, err)
		}
	}
	// Ending a ban readmits all agents that it covered. It cannot be ended through an agent that it merely covers.
	_, err = w.Admin(t).EvictAgent(servertest.Context(t), &adminv1.NameRequest{Name: out[2].ID, Banned: true})
	servertest.WantCode(t, err, codes.FailedPrecondition, "countersign agent evict --banned "+bad[1].ID)
	_, err = w.Admin(t).EvictAgent(servertest.Context(t), &adminv1.NameRequest{Name: bad[1].ID})
	servertest.WantCode(t, err, codes.FailedPrecondition, "--banned")
	if _, err := w.Admin(t).EvictAgent(servertest.Context(t),
		&adminv1.NameRequest{Name: bad[1].ID, Banned: true}); err != nil {
		t.Fatal(err)
	}
	if err := renew(out[2]); err != nil {
		t.Errorf("after the end of the ban: %v", err)
	}
	servertest.WantCode(t, renew(out[0]), codes.PermissionDenied, "banned")
}

// A ban from a mixed-version cluster keeps its scope: it neither shuts out nor admits further agents.
func TestBanFromBefore(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	pop := func(fingerprint string) identity.Agent {
		t.Helper()
		a, err := node.X509PopAgent(w.TD, world.Cluster, "node-1", fingerprint, time.Now())
		if err != nil {
			t.Fatal(err)
		}
		return a
	}
	w.State.Install(func(s *storetest.Snapshot) { // the records as level 2 has stored them
		for _, a := range []identity.Agent{pop("aa"), pop("bb")} {
			a.AttestedAt, a.Banned, a.Revision = time.Now(), a.ID == pop("aa").ID, 1
			s.Agents[a.ID] = &a
		}
	})
	renew := func() error {
		_, pub := servertest.NewKey(t)
		_, err := nodev1.NewNodeClient(w.Dial(t, w.Certificate(t, spiffeid.RequireFromString(pop("bb").ID).Path()))).
			Renew(servertest.Context(t), &nodev1.RenewRequest{PublicKey: pub})
		return err
	}
	ban := func() {
		t.Helper()
		if _, err := w.Admin(t).BanAgent(servertest.Context(t), &adminv1.NameRequest{Name: pop("aa").ID}); err != nil {
			t.Fatal(err)
		}
	}
	if err := renew(); err != nil {
		t.Errorf("the other agent of the node is shut out: %v", err)
	}
	if _, err := w.Services.Admission.RecordAgent(servertest.Context(t), pop("cc")); !errors.Is(err,
		identity.ErrDenied) {
		t.Errorf("the next certificate of the node: %v", err)
	}
	ban()
	servertest.WantCode(t, renew(), codes.PermissionDenied, "banned")
}

// Agents admitted by a kube cluster's replaced keys must attest again, and their old SVIDs stay invalid afterwards. A
// key rotation with overlap affects no agent.
func TestAgentsByReplacedKeys(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	attested := func(kind string, ago time.Duration) identity.Agent {
		t.Helper()
		a, err := node.KubeAgent(w.TD, world.Cluster, "node-1", time.Now().Add(-ago))
		if kind == node.KindX509Pop {
			a, err = node.X509PopAgent(w.TD, world.Cluster, "node-2", "aa", time.Now().Add(-ago))
		} else {
			a.KubeAccount = "countersign/agent"
		}
		if err == nil {
			a, err = w.State.PutAgent(servertest.Context(t), a)
		}
		if err != nil {
			t.Fatal(err)
		}
		return a
	}
	a, other := attested(node.KindKube, time.Hour), attested(node.KindX509Pop, time.Hour)
	cert, certOther := w.Certificate(t, spiffeid.RequireFromString(a.ID).Path()),
		w.Certificate(t, spiffeid.RequireFromString(other.ID).Path())
	renew := func(cert *tls.Certificate) error {
		_, pub := servertest.NewKey(t)
		_, err := nodev1.NewNodeClient(w.Dial(t, cert)).Renew(servertest.Context(t),
			&nodev1.RenewRequest{PublicKey: pub})
		return err
	}
	replace := func(issuer string, keys ...crypto.PublicKey) {
		t.Helper()
		set := jose.JSONWebKeySet{}
		for i, k := range keys {
			set.Keys = append(set.Keys, jose.JSONWebKey{Key: k, KeyID: fmt.Sprint("k", i+1), Use: "sig"})
		}
		jwks, err := json.Marshal(set)
		if err != nil {
			t.Fatal(err)
		}
		k := &adminv1.KubeCluster{
			Name: world.Cluster, Issuer: issuer, Audience: "countersign", Jwks: jwks,
			AgentAccounts: []string{"countersign/agent"}, Replace: true,
		}
		if _, err := w.Admin(t).AddKubeCluster(servertest.Context(t), k); err != nil {
			t.Fatal(err)
		}
	}
	fresh, _ := servertest.NewKey(t)
	replace(world.Issuer, w.KubeKey.Public(), fresh.Public())
	if err := renew(cert); err != nil {
		t.Errorf("after a rotation of the cluster's keys: %v", err)
	}
	stranger, _ := servertest.NewKey(t)
	replace("https://another", stranger.Public())
	servertest.WantCode(t, renew(cert), codes.PermissionDenied, "attest again")
	if err := renew(certOther); err != nil {
		t.Errorf("an agent by its own certificate: %v", err)
	}
	// Admitting the node by the new keys does not revive an old SVID.
	w.Ahead.Store(int64(time.Minute))
	attested(node.KindKube, -time.Minute)
	servertest.WantCode(t, renew(cert), codes.Unauthenticated, "must attest again")
}
