package server_test

import (
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/server/kube/owncluster"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func joinedWest(keys []byte) identity.KubeCluster {
	return identity.KubeCluster{
		Name: "west", Issuer: "https://west.test", Audience: "of-west", DefaultID: "/west/{k8s:ns}/{k8s:sa}",
		AgentAccounts: []string{"west/agent"}, Kubeconfig: identity.KubeconfigJoined, APIServer: "https://127.0.0.1:1",
		Credential: identity.KubeCredential{JWKS: keys},
	}
}

// westKubeconfig leads to an API server with the issuer of joinedWest, and with these keys.
func westKubeconfig(t *testing.T, keys []byte) string {
	api := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch path.Base(r.URL.Path) {
		case "jwks":
			w.Write(keys)
		case "openid-configuration":
			fmt.Fprint(w, `{"issuer": "https://west.test"}`)
		default:
			w.WriteHeader(http.StatusForbidden)
		}
	}))
	t.Cleanup(api.Close)

	dir := t.TempDir()
	for name, text := range map[string][]byte{
		"ca": pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: api.Certificate().Raw}),
		"config": fmt.Appendf(nil, `apiVersion: v1
kind: Config
clusters: [{name: c, cluster: {server: %q, certificate-authority: %s/ca}}]
users: [{name: u, user: {token: made-up}}]
contexts: [{name: x, context: {cluster: c, user: u}}]
current-context: x
`, api.URL, dir),
	} {
		if err := os.WriteFile(filepath.Join(dir, name), text, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return filepath.Join(dir, "config")
}

// restoredWorld starts a member whose state has these clusters.
func restoredWorld(t *testing.T, edit func(*owncluster.Settings), clusters ...identity.KubeCluster) *world.World {
	w := world.New(t, (&world.FakeHome{}).At(edit))
	for _, k := range clusters {
		_, err := w.State.PutKubeCluster(t.Context(), k, false)
		w.State.Must(err)
	}
	return w.Start(t)
}

func TestMembersAdoptTheJoinedClusterThatTheyRunIn(t *testing.T) {
	keys := idptest.New(t).JWKS()
	kubeconfig := westKubeconfig(t, keys)
	const ownKeys = "https://kubernetes.default.svc/openid/v1/jwks"
	w := restoredWorld(t, func(h *owncluster.Settings) { h.Cluster, h.Kubeconfig = "west", kubeconfig },
		joinedWest(keys),
		identity.KubeCluster{
			Name: "main", Issuer: "https://west.test", Audience: "of-west", Kubeconfig: kubeconfig, JWKSURL: ownKeys,
		})
	before, _ := w.State.KubeCluster("west")

	if err := w.Services.OwnCluster.Register(t.Context()); err == nil ||
		!strings.Contains(err.Error(), "kube delete main`") {
		t.Fatalf("beside main: %v, want the advice to delete it", err)
	}
	warns := func(name string) bool {
		res, err := adminv1.NewPreviewClient(world.DialWith(t, w.Socket, insecure.NewCredentials())).
			DeleteKubeCluster(t.Context(), &adminv1.NameRequest{Name: name})
		w.State.Must(err)
		return strings.Contains(strings.Join(res.Warnings, " "), "same signing key")
	}
	servertest.Eventually(t, "deleting west warns", func() bool { return warns("west") })
	if warns("main") {
		t.Error("deleting main warns of its twin, although that is the cure")
	}

	w.State.Must(w.State.DeleteKubeCluster(t.Context(), "main"))
	servertest.Eventually(t, "west is adopted", func() bool {
		return w.Services.OwnCluster.Register(t.Context()) == nil
	})

	got, _ := w.State.KubeCluster("west")
	want := *before // the same generation means that its agents and SVIDs stay
	want.Kubeconfig, want.JWKSURL, want.TokenReview = kubeconfig, ownKeys, true
	want.APIServer, want.Credential, want.Revision = "", identity.KubeCredential{}, got.Revision
	if !reflect.DeepEqual(*got, want) {
		t.Errorf("west is\n%+v\nwant\n%+v", *got, want)
	}
}

func TestMembersLeaveAJoinAlone(t *testing.T) {
	keys := idptest.New(t).JWKS()
	for name, tc := range map[string]struct {
		setting string
		pods    bool
		stored  []byte
		says    string
	}{
		"they run elsewhere":       {"west", true, idptest.New(t).JWKS(), "does not have that joined cluster's"},
		"only the issuer is known": {"west", true, nil, "does not have that joined cluster's"},
		"they have the old name":   {"main", true, keys, `keys of the joined cluster "west"`},
		"they run on hosts":        {"west", false, keys, "<nil>"},
	} {
		t.Run(name, func(t *testing.T) {
			kubeconfig := westKubeconfig(t, keys)
			w := restoredWorld(t, func(h *owncluster.Settings) {
				h.Cluster, h.Kubeconfig, h.Forms = tc.setting, kubeconfig, tc.pods
			}, joinedWest(tc.stored))

			if err := w.Services.OwnCluster.Register(t.Context()); !strings.Contains(fmt.Sprint(err), tc.says) {
				t.Errorf("got %v, want %q", err, tc.says)
			}
			west, _ := w.State.KubeCluster("west")
			if _, hasMain := w.State.KubeCluster("main"); hasMain || !west.Joined() {
				t.Errorf("the clusters are %+v, want the join and no main", w.State.KubeClusters())
			}
		})
	}
}

func TestApplyKeepsTheMembersAccessToACluster(t *testing.T) {
	w, keys := world.NewApplyWorld(t), idptest.New(t).JWKS()
	west := joinedWest(keys)
	west.Credential.SealedToken = []byte("sealed")
	_, err := w.State.PutKubeCluster(t.Context(), west, false)
	w.State.Must(err)
	const joined = "kubeconfig: joined, api_server: 'https://127.0.0.1:1'"
	added := fmt.Sprintf("jwks: %q", keys)
	w.Apply(clusterFile("own", added), &world.ApplyOptions{})
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: w.State.Bundle().X509[0]})

	for name, file := range map[string]string{
		"another address":        clusterFile("west", strings.Replace(joined, ":1", ":2", 1)),
		"another server name":    clusterFile("west", joined+", api_server_name: other"),
		"another CA":             clusterFile("west", fmt.Sprintf("%s, ca_pem: %q", joined, ca)),
		"from before the join":   clusterFile("west", added),
		"from before a recovery": clusterFile("own", joined),
	} {
		for _, dry := range []bool{true, false} {
			res, err := w.Send(file, &world.ApplyOptions{}, dry)
			if said := fmt.Sprint(err, res.GetFaults()); err == nil || !strings.Contains(said, "kube join") {
				t.Errorf("%s, dry run %t: %s, want a refusal that names kube join", name, dry, said)
			}
		}
	}

	w.WantChanges("update", clusterFile("west", joined), &world.ApplyOptions{})
	if k, _ := w.State.KubeCluster("west"); len(k.Credential.SealedToken) == 0 {
		t.Error("a change of the audience has discarded the token")
	}
}

func TestRestoredMembersCopyNoSecretAsTheLostCluster(t *testing.T) {
	keys := idptest.New(t).JWKS()
	kubeconfig := westKubeconfig(t, keys)
	west := joinedWest(keys)
	ca, err := os.ReadFile(filepath.Join(filepath.Dir(kubeconfig), "ca"))
	if err != nil {
		t.Fatalf("reading the CA: %v", err)
	}
	west.CAPEM = ca
	lost := identity.KubeCluster{
		Name: "main", Issuer: west.Issuer, Audience: west.Audience, Kubeconfig: kubeconfig, TokenReview: true,
		JWKSURL: "https://kubernetes.default.svc/openid/v1/jwks", DefaultID: identity.DefaultKubeID,
	}
	w := restoredWorld(t, func(h *owncluster.Settings) { h.Cluster, h.Kubeconfig = "main", kubeconfig }, west, lost)
	verifier, err := kube.New(kube.Config{
		Log: slog.New(slog.DiscardHandler), Now: time.Now, HomeCluster: "main", HomeKubeconfig: kubeconfig,
		HomePod: true,
	})
	w.State.Must(err)
	w.State.Must(verifier.SetClusters(w.State.KubeClusters()))
	member := w.Server.WithVerifier(verifier)

	sel := []identity.Selector{"k8s:cluster:main", "k8s:ns:shop", "k8s:sa:api"}
	_, _, err = member.ReadForSync(t.Context(), "SecretSync main/shop/key", sel, "shop/key", "")
	if !errors.Is(err, identity.ErrUnavailable) || !strings.Contains(err.Error(), `joined cluster "west"`) {
		t.Errorf("got %v, want ErrUnavailable because the members run in west", err)
	}
}
