package kube

import (
	"context"
	"errors"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"time"

	authv1 "k8s.io/api/authentication/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/attestor/vaultlogin"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// recreatedRig has a running pod whose service account was recreated, and a request of its node's agent for its volume.
// A test may change the fields before it calls start.
type recreatedRig struct {
	*rig
	t       *testing.T
	clock   *clock
	api     *fakeAPI
	signer  *issuer
	cluster identity.KubeCluster
	agent   identity.Agent
	pod     string
	token   []byte
	noWatch bool
}

func newRecreatedRig(t *testing.T) *recreatedRig {
	c := newClock()
	r := &recreatedRig{rig: newJoinedRig(t, c), t: t, clock: c, api: newFakeAPI(t), signer: newIssuer(t, "one", c.now)}
	r.api.publish(t, testIssuer, r.signer)
	r.api.addPod("web-0", testUID)
	r.setSpec("web", "node-1")
	r.setAccount("sa-uid-2")
	r.api.setReview(func(tr *authv1.TokenReview) {
		tr.Status.Error = "service account UID (sa-uid-2) does not match claim (sa-uid-1)"
	})

	r.cluster = r.api.cluster(t, jwksOf(t, r.signer))
	r.agent = identity.Agent{KubeCluster: "east", KubeNode: "node-1"}
	r.pod, r.token = "prod/web-0/"+testUID, r.signer.token(t)
	return r
}

func (r *recreatedRig) setSpec(account, node string) {
	r.api.specs = map[string]corev1.PodSpec{testUID: {ServiceAccountName: account, NodeName: node}}
}

func (r *recreatedRig) setAccount(uid string) {
	r.api.accounts.set("web", uid, func(*metav1.PartialObjectMetadata) {})
}

func (r *recreatedRig) deleteAccount() {
	r.api.accounts.mu.Lock()
	defer r.api.accounts.mu.Unlock()
	delete(r.api.accounts.all, "web")
}

func (r *recreatedRig) join() {
	r.cluster = r.api.joined(r.api.token, jwksOf(r.t, r.signer))
	r.agent.KubeCluster = r.cluster.Name
}

// start registers the cluster and waits for its watch. It returns the pods that the watch sees end.
func (r *recreatedRig) start() (gone <-chan string) {
	r.t.Helper()
	r.set(r.t, r.cluster)
	if r.noWatch {
		return nil
	}

	gone = r.run(r.t)
	ctx, cancel := context.WithTimeout(r.t.Context(), deadline)
	defer cancel()
	for {
		if _, watching := r.KnownPods(r.cluster.Name); watching {
			return gone
		}
		if !retry.Sleep(ctx, time.Millisecond) {
			r.t.Fatal("the watch has not started")
		}
	}
}

func (r *recreatedRig) verify() (*Claims, error) {
	return r.Verify(r.t.Context(), r.token, Shown{Agent: &r.agent, VolumeOf: r.pod})
}

func TestRecreatedAccount(t *testing.T) {
	const asBefore = "rejected the token"
	rejected, unavailable := identity.ErrUnauthenticated, identity.ErrUnavailable
	failing := func(request string, status int) func(*recreatedRig) {
		return func(r *recreatedRig) { r.api.setRefuse(request, status) }
	}

	for name, c := range map[string]struct {
		change func(*recreatedRig)
		want   error
		says   string
	}{
		"a registered cluster":      {func(*recreatedRig) {}, nil, ""},
		"a joined cluster":          {(*recreatedRig).join, nil, ""},
		"a cluster without a JWKS":  {func(r *recreatedRig) { r.cluster.JWKS = nil }, nil, ""},
		"the shared socket":         {func(r *recreatedRig) { r.pod = "" }, rejected, asBefore},
		"another pod's volume":      {func(r *recreatedRig) { r.pod = "prod/web-0/" + podUID(7) }, rejected, asBefore},
		"another node's agent":      {func(r *recreatedRig) { r.agent.KubeNode = "node-2" }, rejected, asBefore},
		"another cluster's agent":   {func(r *recreatedRig) { r.agent.KubeCluster = "west" }, rejected, asBefore},
		"an agent without a node":   {func(r *recreatedRig) { r.agent = identity.Agent{} }, rejected, asBefore},
		"a deleted account":         {(*recreatedRig).deleteAccount, rejected, asBefore},
		"the token's own account":   {func(r *recreatedRig) { r.setAccount("sa-uid-1") }, rejected, asBefore},
		"an account without a UID":  {func(r *recreatedRig) { r.setAccount("") }, rejected, asBefore},
		"a pod on another node":     {func(r *recreatedRig) { r.setSpec("web", "node-2") }, rejected, asBefore},
		"a pod of another account":  {func(r *recreatedRig) { r.setSpec("db", "node-1") }, rejected, asBefore},
		"a deleted pod":             {func(r *recreatedRig) { r.api.deletePod(testUID) }, rejected, "is gone"},
		"a finished pod":            {func(r *recreatedRig) { r.api.finishPod(testUID) }, rejected, "is gone"},
		"an expired token":          {func(r *recreatedRig) { r.clock.add(2 * time.Hour) }, identity.ErrWrongTime, ""},
		"expired within the leeway": {func(r *recreatedRig) { r.clock.add(time.Hour) }, identity.ErrWrongTime, ""},
		"no watch":                  {func(r *recreatedRig) { r.noWatch = true }, unavailable, "cannot watch"},
		"the review fails":          {failing("review", http.StatusInternalServerError), unavailable, "TokenReview"},
		"the pod's lookup fails":    {failing("get pods", http.StatusInternalServerError), unavailable, "for a pod"},
		"the account's lookup fails": {
			failing("get serviceaccounts", http.StatusInternalServerError), unavailable, "for a service account",
		},
		"no right to read accounts": {failing("get serviceaccounts", http.StatusForbidden), rejected, accountRight},
		"a joined cluster without that right": {func(r *recreatedRig) {
			r.join()
			r.api.setRefuse("get serviceaccounts", http.StatusForbidden)
		}, rejected, "`countersign kube join edge`"},
		"a deleted account and no watch": {func(r *recreatedRig) {
			r.deleteAccount()
			r.noWatch = true
		}, rejected, asBefore},
		"an account that is being deleted": {func(r *recreatedRig) {
			r.api.accounts.set("web", "sa-uid-2", func(m *metav1.PartialObjectMetadata) {
				m.DeletionTimestamp = &metav1.Time{Time: r.clock.now()}
			})
		}, rejected, asBefore},
		"a token without its account's UID": {func(r *recreatedRig) {
			r.token = r.signer.token(r.t, func(claims map[string]any) {
				kubeClaim(claims)["serviceaccount"] = map[string]any{"name": "web"}
			})
		}, rejected, asBefore},
		"another signer": {func(r *recreatedRig) {
			r.token = newIssuer(r.t, "one", r.clock.now).token(r.t)
		}, rejected, "not signed"},
		"another signer, in a cluster without a JWKS": {func(r *recreatedRig) {
			r.cluster.JWKS, r.token = nil, newIssuer(r.t, "one", r.clock.now).token(r.t)
		}, rejected, asBefore},
		"a cluster that hides its keys": {func(r *recreatedRig) {
			r.cluster.JWKS = nil
			r.api.setRefuse("jwks", http.StatusForbidden)
		}, rejected, "system:service-account-issuer-discovery"},
		"a cluster that publishes no keys": {func(r *recreatedRig) {
			r.cluster.JWKS = nil
			r.api.setRefuse("jwks", http.StatusNotFound)
		}, rejected, asBefore},
		"the fetch of the keys fails": {func(r *recreatedRig) {
			r.cluster.JWKS = nil
			r.api.setRefuse("jwks", http.StatusServiceUnavailable)
		}, unavailable, "fetching JWKS"},
		"a deleted account while the fetch of the keys fails": {func(r *recreatedRig) {
			r.cluster.JWKS = nil
			r.api.setRefuse("jwks", http.StatusServiceUnavailable)
			r.deleteAccount()
		}, rejected, asBefore},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRecreatedRig(t)
			c.change(r)
			r.start()

			claims, err := r.verify()
			if !errors.Is(err, c.want) || (err != nil && !strings.Contains(err.Error(), c.says)) {
				t.Fatalf("got the error %v, want %v with %q", err, c.want, c.says)
			}
			if err != nil {
				noLeak(t, err.Error(), r.token)
				return
			}

			want := Claims{
				Cluster: r.cluster.Name, Namespace: "prod", ServiceAccount: "web", PodName: "web-0", PodUID: testUID,
				NodeName: "node-1", ExpiresAt: claims.ExpiresAt,
			}
			if *claims != want {
				t.Errorf("got the claims %+v, want %+v", *claims, want)
			}
		})
	}
}

// Accepting the token for a volume must leave nothing behind that another request could use.
func TestRecreatedAccountIsDecidedForEachRequest(t *testing.T) {
	r := newRecreatedRig(t)
	gone := r.start()
	accepted := func(when string) {
		t.Helper()
		if _, err := r.verify(); err != nil {
			t.Fatalf("%s, the volume's token is rejected: %v", when, err)
		}
	}
	rejected := func(what string, err error) {
		t.Helper()
		if !errors.Is(err, identity.ErrUnauthenticated) {
			t.Errorf("%s: got the error %v, want a rejection", what, err)
		}
	}
	accepted("after the account was recreated")

	_, err := r.Verify(t.Context(), r.token, Shown{})
	rejected("a caller without an agent", err)
	_, _, err = r.VerifyForVault(t.Context(), string(r.token), vaultlogin.Settings{})
	rejected("the port for Vault's clients", err)

	r.deleteAccount()
	_, err = r.verify()
	rejected("after the new account was deleted", err)

	r.setAccount("sa-uid-3")
	accepted("after the account was recreated again")

	r.api.deletePod(testUID)
	await(t, gone, "the pod's end")
	_, err = r.verify()
	rejected("after the pod was deleted", err)
}

// The pod that an earlier request has looked up must not vouch for a token that gives its UID another name.
func TestRecreatedAccountComparesTheCachedPod(t *testing.T) {
	r := newRecreatedRig(t)
	r.start()
	if _, err := r.verify(); err != nil {
		t.Fatalf("the volume's token is rejected: %v", err)
	}

	inOtherNamespace := func(claims map[string]any) {
		claims["sub"], kubeClaim(claims)["namespace"] = "system:serviceaccount:other:web", "other"
	}
	for pod, edit := range map[string]func(map[string]any){
		"prod/admin": forPod("admin", testUID), "other/web-0": inOtherNamespace,
	} {
		r.pod, r.token = pod+"/"+testUID, r.signer.token(t, edit)
		if _, err := r.verify(); !errors.Is(err, identity.ErrUnauthenticated) {
			t.Errorf("as pod %s: got the error %v, want a rejection", pod, err)
		}
	}
}

// All volumes of an account come this way at each renewal, so a key that is known must cost no request.
func TestRecreatedAccountFetchesNoKnownKey(t *testing.T) {
	r := newRecreatedRig(t)
	r.cluster.JWKS = nil
	r.start()
	if _, err := r.verify(); err != nil {
		t.Fatalf("the volume's token is rejected: %v", err)
	}

	r.clock.add(time.Minute) // longer than the least time between two fetches
	r.api.setRefuse("jwks", http.StatusServiceUnavailable)
	r.token = newIssuer(t, "one", r.clock.now).token(t)
	if _, err := r.verify(); !errors.Is(err, identity.ErrUnauthenticated) {
		t.Errorf("a forged token that names the known key: got the error %v, want a rejection without a fetch", err)
	}
}

func TestAccountIsUnknownWithoutAKubeconfig(t *testing.T) {
	api := newAPIServer(newRig(t, time.Now).cfg, "east", filepath.Join(t.TempDir(), "missing"))
	recreated, err := api.isRecreated(t.Context(), "prod", ref{Name: "web", UID: "sa-uid-1"})
	if recreated || !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("got %t and the error %v, want unavailable", recreated, err)
	}
}

func TestAcceptedTokenCostsNoLookupOfItsAccount(t *testing.T) {
	r := newRecreatedRig(t)
	r.api.setReview(agree)
	r.start()

	if _, err := r.verify(); err != nil || r.api.gets.Load() != 0 {
		t.Errorf("got the error %v after %d lookups, want neither", err, r.api.gets.Load())
	}
}
