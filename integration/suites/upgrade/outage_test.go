//go:build integration

package upgrade

import (
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/go-jose/go-jose/v4"
	authv1 "k8s.io/api/authentication/v1"

	"countersign.io/countersign/integration/internal/harness"
)

// reviewedWorld is one member that asks an API server about every token. While down is set, that fails.
type reviewedWorld struct {
	*harness.World
	down atomic.Bool
	pods []string // as the API server lists them
}

// newReviewedWorld makes one pod for each service account.
func newReviewedWorld(t *testing.T, member string, accounts ...string) *reviewedWorld {
	w := &reviewedWorld{World: harness.NewWorldOf(t, member, 1, "")}
	for _, account := range accounts {
		w.createPod(account)
	}
	api := httptest.NewTLSServer(http.HandlerFunc(w.serveAPI))
	t.Cleanup(api.Close)

	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: api.Certificate().Raw})
	kubeconfig := filepath.Join(w.Dir, "kubeconfig")
	harness.WriteFile(t, kubeconfig, fmt.Appendf(nil, `{"apiVersion": "v1", "kind": "Config", "current-context": "c",
		"clusters": [{"name": "c", "cluster": {"server": %q, "certificate-authority-data": %q}}],
		"contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
		"users": [{"name": "u", "user": {"token": "t"}}]}`, api.URL, base64.StdEncoding.EncodeToString(ca)))
	w.MustAdmin("kube", "add", "test", "--replace", "--issuer", w.Iss.URL, "--jwks-file", w.Iss.JWKSFile,
		"--kubeconfig", kubeconfig, "--token-review")
	return w
}

func (w *reviewedWorld) serveAPI(out http.ResponseWriter, r *http.Request) {
	out.Header().Set("Content-Type", "application/json")
	switch {
	case strings.HasSuffix(r.URL.Path, "/tokenreviews"):
		w.review(out, r)
	case r.URL.Query().Has("watch"):
		http.NewResponseController(out).Flush()
		select {
		case <-r.Context().Done():
		case <-w.T.Context().Done():
		}
	case strings.HasSuffix(r.URL.Path, "/pods"):
		fmt.Fprintf(out, `{"apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadataList",
			"metadata": {"resourceVersion": "1"}, "items": [%s]}`, strings.Join(w.pods, ","))
	default:
		http.NotFound(out, r)
	}
}

func (w *reviewedWorld) review(out http.ResponseWriter, r *http.Request) {
	var review authv1.TokenReview
	if w.down.Load() || json.NewDecoder(r.Body).Decode(&review) != nil {
		http.Error(out, "unavailable", http.StatusServiceUnavailable)
		return
	}

	claims, err := readClaims(review.Spec.Token)
	if err != nil {
		http.Error(out, "malformed", http.StatusBadRequest)
		return
	}

	const extra = "authentication.kubernetes.io/"
	k := claims.Kube
	review.Status = authv1.TokenReviewStatus{
		Authenticated: true, Audiences: review.Spec.Audiences,
		User: authv1.UserInfo{Username: claims.Sub, UID: k.ServiceAccount.UID, Extra: map[string]authv1.ExtraValue{
			extra + "pod-name": {k.Pod.Name}, extra + "pod-uid": {k.Pod.UID},
			extra + "node-name": {k.Node.Name}, extra + "node-uid": {k.Node.UID},
		}},
	}
	json.NewEncoder(out).Encode(review)
}

type podClaims struct {
	Sub  string `json:"sub"`
	Kube struct {
		Pod, Node, ServiceAccount struct{ Name, UID string }
	} `json:"kubernetes.io"`
}

func readClaims(token string) (claims podClaims, err error) {
	signed, err := jose.ParseSignedCompact(token, []jose.SignatureAlgorithm{jose.ES256})
	if err == nil {
		err = json.Unmarshal(signed.UnsafePayloadWithoutVerification(), &claims)
	}
	return claims, err
}

func (w *reviewedWorld) tokenFile(account string) string { return filepath.Join(w.Iss.Tokens, account) }

func (w *reviewedWorld) createPod(account string) {
	token := w.Token(account, "node-1")
	harness.WriteFile(w.T, w.tokenFile(account), []byte(token))
	claims, err := readClaims(token)
	if err != nil {
		w.T.Fatal(err)
	}
	w.pods = append(w.pods, fmt.Sprintf(
		`{"metadata": {"namespace": "shop", "name": %q, "uid": %q, "resourceVersion": "1"}}`,
		claims.Kube.Pod.Name, claims.Kube.Pod.UID))
}

func (w *reviewedWorld) createEntry(account, path string, flags ...string) string {
	return w.CreateEntry(append([]string{
		"-s", "k8s:ns:shop", "-s", "k8s:sa:" + account, "--id", "spiffe://" + harness.TrustDomain + path,
	}, flags...)...)
}

// fetch runs "countersign-agent fetch" as the pod with that service account.
func (w *reviewedWorld) fetch(endpoint, account string, args ...string) (string, error) {
	args = append(append([]string{"fetch"}, args...), "--endpoint", endpoint)
	cmd := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, "countersign-agent"), args...)
	cmd.Env = append(os.Environ(), "COUNTERSIGN_DEV_POD="+w.tokenFile(account))
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%w: %s", err, out)
	}
	return string(out), err
}

// awaitSVID waits until the pod has an X.509-SVID with the path, or has only others.
func (w *reviewedWorld) awaitSVID(endpoint, account, path string, has bool) {
	w.T.Helper()
	w.Eventually("the SVIDs of "+account, func() error {
		out, err := w.fetch(endpoint, account, "x509")
		if err == nil && strings.Contains(out, harness.TrustDomain+path) != has {
			err = fmt.Errorf("want an SVID for %s: %t, got %s", path, has, out)
		}
		return err
	})
}

// notify makes a change, and waits until the only agent has acknowledged a notice.
func (w *reviewedWorld) notify(change func()) {
	acknowledged := func() string {
		var list struct {
			Agents []struct {
				Revision json.Number `json:"acked_revision"`
			}
		}
		harness.ParseJSON(w.T, w.MustAdmin("agent", "list", "-o", "json"), &list)
		return list.Agents[0].Revision.String()
	}

	before := acknowledged()
	change()
	w.Eventually("the notice", func() error {
		if acknowledged() == before {
			return errors.New("the agent has acknowledged nothing new")
		}
		return nil
	})
}

// TestChangesInAnOutageBetweenReleases makes changes that no member can confirm. A workload keeps its SVID through
// each change after which it would still get it. The loss of a second identity ends only that one, and at once.
func TestChangesInAnOutageBetweenReleases(t *testing.T) {
	t.Parallel()
	old := harness.BuildRelease(t, harness.LastCommit)
	for name, c := range map[string]struct{ member, agent string }{
		"an old member": {old, harness.Bin},
		"an old agent":  {harness.Bin, old},
		"both new":      {harness.Bin, harness.Bin},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			changesInAnOutage(t, c.member, c.agent)
		})
	}
}

func changesInAnOutage(t *testing.T, member, agent string) {
	w := newReviewedWorld(t, member, "default", "added", "replaced", "deleted", "expired", "second")
	w.Bin = agent
	endpoint := w.Agent().Endpoint()
	w.Bin = member

	w.createEntry("added", "/one")
	replaced, deleted := w.createEntry("replaced", "/{k8s:sa}"), w.createEntry("deleted", "/one")
	w.createEntry("expired", "/one")
	expired := w.createEntry("expired", "/brief", "--x509-ttl", "5s")
	w.createEntry("second", "/one")
	second := w.createEntry("second", "/lost")
	remove := func(entry string) func() { return func() { w.MustAdmin("entry", "delete", entry) } }
	steps := []struct {
		account string
		change  func()
		kept    bool
		then    string // a path that the pod has after the outage
	}{
		{"default", func() { w.MustAdmin("kube", "update", "test", "--agent-account", "a/b") }, true, "/ns/shop"},
		{"added", func() { w.createEntry("added", "/two") }, true, "/two"},
		{"replaced", remove(replaced), true, "/replaced"},
		{"deleted", remove(deleted), false, "/ns/shop"},
		{"expired", remove(expired), true, "/one"},
		{"second", remove(second), true, "/one"},
	}
	w.createEntry("replaced", "/replaced")
	for _, step := range steps {
		w.awaitSVID(endpoint, step.account, "/", true)
	}
	w.awaitSVID(endpoint, "second", "/lost", true)

	w.down.Store(true)
	w.awaitSVID(endpoint, "expired", "/brief", false)
	for _, step := range steps {
		if _, err := w.fetch(endpoint, step.account, "x509"); err != nil {
			t.Fatalf("the pod %q has lost its SVID before its own change: %v", step.account, err)
		}
		w.notify(step.change)
		out, err := w.fetch(endpoint, step.account, "x509")
		if (err == nil) != step.kept {
			t.Errorf("the pod %q has kept its SVID: %t, want %t (%v)", step.account, err == nil, step.kept, err)
		}
		if strings.Contains(out, harness.TrustDomain+"/lost") {
			t.Errorf("the pod %q still has the SVID of a deleted entry:\n%s", step.account, out)
		}
	}

	w.down.Store(false)
	for _, step := range steps {
		w.awaitSVID(endpoint, step.account, step.then, true)
	}
}

func TestSidecarHearsADeletionInAnOutage(t *testing.T) {
	t.Parallel()
	old := harness.BuildRelease(t, harness.LastCommit)
	for name, member := range map[string]string{"an old member": old, "a new member": harness.Bin} {
		t.Run(name, func(t *testing.T) {
			w := newReviewedWorld(t, member, "web")
			entry := w.createEntry("web", "/web")
			var bundle struct {
				Pin string `json:"ca_pin"`
			}
			harness.ParseJSON(t, w.MustAdmin("bundle", "show", "-o", "json"), &bundle)
			socket := filepath.Join(w.Dir, "sidecar", "agent.sock")
			if _, err := w.Start("sidecar", nil, io.Discard, filepath.Join(harness.Bin, "countersign-agent"), "sidecar",
				"--servers", w.Members[0].Address, "--trust-domain", harness.TrustDomain, "--ca-pin", bundle.Pin,
				"--token-path", w.tokenFile("web"), "--socket", socket, "--health", "127.0.0.1:0"); err != nil {
				t.Fatal(err)
			}
			endpoint := "unix://" + socket
			w.awaitSVID(endpoint, "web", "/web", true)

			w.down.Store(true)
			if _, err := w.fetch(endpoint, "web", "jwt", "--audience", "db"); err == nil {
				t.Fatal("the sidecar got a JWT-SVID during the outage")
			}
			w.awaitSVID(endpoint, "web", "/web", true)

			w.MustAdmin("entry", "delete", entry)
			w.Eventually("the deletion", func() error {
				if _, err := w.fetch(endpoint, "web", "x509"); err == nil {
					return errors.New("the sidecar still serves the SVID")
				}
				return nil
			})

			report := w.MustAdmin("revocation", "create", "--id", "spiffe://"+harness.TrustDomain+"/web")
			const inBothReleases = "outage of the Kubernetes API server, sidecars"
			if !strings.Contains(strings.Join(strings.Fields(report), " "), inBothReleases) {
				t.Errorf("the report does not say that sidecars stop hearing of revocations:\n%s", report)
			}
		})
	}
}
