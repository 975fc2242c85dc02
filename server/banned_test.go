package server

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
)

// A ban is of the machine: of all agents that its certificates have made, and will make. Only a token that an operator made since lets it in.
func TestBanIsOfTheMachine(t *testing.T) {
	w := newWorld(t).start(t)
	w.state.ForceLevel(levelKeys)
	w.registerCluster(t)
	put := func(a identity.Agent, err error) identity.Agent {
		t.Helper()
		if err == nil {
			a, err = w.state.PutAgent(testContext(t), a)
		}
		if err != nil {
			t.Fatal(err)
		}
		return a
	}
	pop := func(kube, cn, fingerprint string) identity.Agent {
		a, err := node.X509PopAgent(w.td, kube, cn, fingerprint, time.Now())
		return put(a, err)
	}
	join := func(id, kubeNode string) identity.Agent {
		token := identity.JoinToken{ID: id, Purpose: identity.JoinAgent}
		if kubeNode != "" {
			token.KubeCluster, token.KubeNode = cluster, kubeNode
		}
		a, err := node.JoinAgent(w.td, token, time.Now())
		return put(a, err)
	}
	renew := func(a identity.Agent) error {
		_, pub := newKey(t)
		_, err := nodev1.NewNodeClient(w.dial(t, w.certificate(t, spiffeid.RequireFromString(a.ID).Path()))).Renew(testContext(t), &nodev1.RenewRequest{PublicKey: pub})
		return err
	}
	bad := []identity.Agent{pop(cluster, "node-1", "aa"), pop("", "host.example.org", "cc")}
	out := []identity.Agent{pop(cluster, "node-1", "bb"), join("before", "node-1"), pop("", "host.example.org", "dd")}
	in := []identity.Agent{pop(cluster, "node-2", "ee"), pop("", "other.example.org", "ff"), pop("", "", "ab"), join("anywhere", "")}
	for _, a := range append(append(append([]identity.Agent(nil), bad...), out...), in...) {
		if err := renew(a); err != nil {
			t.Fatalf("%s: %v", a.ID, err)
		}
	}
	preview, err := adminv1.NewPreviewClient(dialWith(t, w.socket, insecure.NewCredentials())).BanAgent(testContext(t), &adminv1.NameRequest{Name: bad[0].ID})
	if err != nil {
		t.Fatal(err)
	}
	if said := strings.Join(preview.Effects, "\n"); !strings.Contains(said, out[0].ID+" would be shut out too") || strings.Contains(said, in[0].ID) {
		t.Errorf("the preview says:\n%s", said)
	}
	for _, a := range bad {
		if _, err := w.admin(t).BanAgent(testContext(t), &adminv1.NameRequest{Name: a.ID}); err != nil {
			t.Fatal(err)
		}
	}
	for _, a := range append(bad, out...) {
		wantCode(t, renew(a), codes.PermissionDenied, "banned", "countersign token create --agent")
		if g, err := w.admin(t).GetAgent(testContext(t), &adminv1.NameRequest{Name: a.ID}); err != nil || !g.Banned {
			t.Errorf("%s is shown as an agent: %v, %v", a.ID, g, err)
		}
	}
	// The next certificate of the machine, which a member that has heard of the ban does not take up in the first place.
	for _, next := range []struct{ kube, cn string }{{cluster, "node-1"}, {"", "host.example.org"}} {
		a, err := node.X509PopAgent(w.td, next.kube, next.cn, "ac", time.Now())
		if err != nil {
			t.Fatal(err)
		}
		if err := w.srv.keepRecord(testContext(t), a); err == nil {
			t.Errorf("the next certificate of %s is let in", next.cn)
		}
	}
	for _, a := range append(in, join("after", "node-1")) {
		if err := renew(a); err != nil {
			t.Errorf("%s is shut out too: %v", a.ID, err)
		}
	}
	// The end of a ban is the end of all of it, and is not that of an agent that is shut out with another.
	_, err = w.admin(t).EvictAgent(testContext(t), &adminv1.NameRequest{Name: out[2].ID, Banned: true})
	wantCode(t, err, codes.FailedPrecondition, "countersign agent evict --banned "+bad[1].ID)
	_, err = w.admin(t).EvictAgent(testContext(t), &adminv1.NameRequest{Name: bad[1].ID})
	wantCode(t, err, codes.FailedPrecondition, "--banned")
	if _, err := w.admin(t).EvictAgent(testContext(t), &adminv1.NameRequest{Name: bad[1].ID, Banned: true}); err != nil {
		t.Fatal(err)
	}
	if err := renew(out[2]); err != nil {
		t.Errorf("after the end of the ban: %v", err)
	}
	wantCode(t, renew(out[0]), codes.PermissionDenied, "banned")
}

// A ban that was made while a member ran an older version ends nobody who went on by it then, and lets in nobody whom it kept out.
func TestBanFromBefore(t *testing.T) {
	w := newWorld(t).start(t)
	w.state.ForceLevel(2)
	w.registerCluster(t)
	pop := func(fingerprint string) identity.Agent {
		t.Helper()
		a, err := node.X509PopAgent(w.td, cluster, "node-1", fingerprint, time.Now())
		if err != nil {
			t.Fatal(err)
		}
		return a
	}
	for _, a := range []identity.Agent{pop("aa"), pop("bb")} {
		if err := w.srv.keepRecord(testContext(t), a); err != nil {
			t.Fatal(err)
		}
	}
	renew := func() error {
		_, pub := newKey(t)
		_, err := nodev1.NewNodeClient(w.dial(t, w.certificate(t, spiffeid.RequireFromString(pop("bb").ID).Path()))).Renew(testContext(t), &nodev1.RenewRequest{PublicKey: pub})
		return err
	}
	ban := func() {
		t.Helper()
		if _, err := w.admin(t).BanAgent(testContext(t), &adminv1.NameRequest{Name: pop("aa").ID}); err != nil {
			t.Fatal(err)
		}
	}
	ban()
	for _, level := range []uint32{2, levelKeys} {
		w.state.ForceLevel(level)
		if err := renew(); err != nil {
			t.Errorf("at level %d the other agent of the node is shut out: %v", level, err)
		}
		if err := w.srv.keepRecord(testContext(t), pop("cc")); !errors.Is(err, identity.ErrDenied) {
			t.Errorf("at level %d the next certificate of the node: %v", level, err)
		}
	}
	ban()
	wantCode(t, renew(), codes.PermissionDenied, "banned")
}

// Who was let in by keys that a kube cluster has no longer must attest anew, and an SVID from before is worth nothing after that either. A
// rotation of keys, which has some in common, concerns nobody.
func TestAgentsByReplacedKeys(t *testing.T) {
	w := newWorld(t).start(t)
	w.state.ForceLevel(levelKeys)
	w.registerCluster(t)
	attested := func(kind string, ago time.Duration) identity.Agent {
		t.Helper()
		a, err := node.KubeAgent(w.td, cluster, "node-1", time.Now().Add(-ago))
		if kind == node.KindX509Pop {
			a, err = node.X509PopAgent(w.td, cluster, "node-2", "aa", time.Now().Add(-ago))
		} else {
			a.KubeAccount = "countersign/agent"
		}
		if err == nil {
			a, err = w.state.PutAgent(testContext(t), a)
		}
		if err != nil {
			t.Fatal(err)
		}
		return a
	}
	a, other := attested(node.KindKube, time.Hour), attested(node.KindX509Pop, time.Hour)
	cert, certOther := w.certificate(t, spiffeid.RequireFromString(a.ID).Path()), w.certificate(t, spiffeid.RequireFromString(other.ID).Path())
	renew := func(cert *tls.Certificate) error {
		_, pub := newKey(t)
		_, err := nodev1.NewNodeClient(w.dial(t, cert)).Renew(testContext(t), &nodev1.RenewRequest{PublicKey: pub})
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
		k := &adminv1.KubeCluster{Name: cluster, Issuer: issuer, Audience: "countersign", Jwks: jwks, AgentAccounts: []string{"countersign/agent"}, Replace: true}
		if _, err := w.admin(t).AddKubeCluster(testContext(t), k); err != nil {
			t.Fatal(err)
		}
	}
	fresh, _ := newKey(t)
	replace(issuer, w.kubeKey.Public(), fresh.Public())
	if err := renew(cert); err != nil {
		t.Errorf("after a rotation of the cluster's keys: %v", err)
	}
	stranger, _ := newKey(t)
	replace("https://another", stranger.Public())
	wantCode(t, renew(cert), codes.PermissionDenied, "attest again")
	if err := renew(certOther); err != nil {
		t.Errorf("an agent by its own certificate: %v", err)
	}
	// The node of that name is let in by the new keys: who has an SVID from before has nothing by that.
	w.ahead.Store(int64(time.Minute))
	attested(node.KindKube, -time.Minute)
	wantCode(t, renew(cert), codes.Unauthenticated, "attest anew")
}
