//go:build integration

package process

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/testing/idptest"
)

// machine writes an agent's configuration and starts the agent. The caller waits for it.
func machine(w *harness.World, name, attest string, env ...string) *cluster.Agent {
	w.T.Helper()
	var bundle struct {
		Pin string `json:"ca_pin"`
	}
	harness.ParseJSON(w.T, w.MustAdmin("bundle", "show", "-o", "json"), &bundle)
	a := &cluster.Agent{Name: name, Dir: filepath.Join(w.Dir, name), Health: harness.FreeAddress(w.T), Vars: env}
	a.Socket = filepath.Join(a.Dir, "agent.sock")
	if err := os.Mkdir(a.Dir, 0o755); err != nil {
		w.T.Fatal(err)
	}
	harness.WriteFile(w.T, filepath.Join(a.Dir, "log"), nil)
	harness.WriteFile(w.T, filepath.Join(a.Dir, "agent.yaml"), fmt.Appendf(nil,
		"version: 1\ntrust_domain: %s\nservers: [%q]\nca_pin: %s\nsocket: %s\n"+
			"state_dir: none\nhealth: %s\nattest: %s\n",
		w.TrustDomain, w.Members[len(w.Members)-1].Address, bundle.Pin, a.Socket, a.Health, attest))
	w.Again(a)
	return a
}

// typeLines runs a test's lines of the manual that begin with the prefix, and returns their output.
func typeLines(w *harness.World, places map[string]string, prefix string) (output string) {
	w.T.Helper()
	shell := &harness.Terminal{
		T: w.T, Ctx: w.Ctx, Dir: w.Dir, Enter: func(f func() error) error { return f() },
		Env: []string{
			"PATH=" + harness.Bin + ":" + os.Getenv("PATH"), "COUNTERSIGN_ADMIN_SOCKET=" + w.Members[0].Socket,
			"GORACE=" + os.Getenv("GORACE"),
		},
	}
	for _, l := range harness.DutyLines(w.T) {
		line := l.Text
		for from, to := range places {
			line = strings.ReplaceAll(line, from, to)
		}
		if !strings.HasPrefix(line, prefix) {
			continue
		}
		out, stderr, err := shell.Run(line)
		if err != nil {
			w.T.Fatalf("%s: %v: %s", line, err, stderr)
		}
		output += out
	}
	return output
}

type listedAgent struct{ ID, Kind, Name, Address, State string }

// listed waits until the first member lists a connected agent of the kind.
func listed(w *harness.World, kind string) (found listedAgent) {
	w.T.Helper()
	w.Eventually("an agent of the kind "+kind+" is connected", func() error {
		var list struct{ Agents []listedAgent }
		out, err := w.Members[0].Admin(w.Ctx, harness.Bin, "agent", "list", "-o", "json")
		_ = json.Unmarshal([]byte(out), &list)
		i := slices.IndexFunc(list.Agents, func(a listedAgent) bool { return a.Kind == kind && a.State == "connected" })
		if i < 0 {
			return fmt.Errorf("%v: %s", err, out)
		}
		found = list.Agents[i]
		return nil
	})
	return found
}

// standIns returns an environment in which every cloud's endpoint is a stand-in that checks its requests.
func standIns(t *testing.T, issuer *idptest.Issuer) []string {
	signed := func(claims map[string]any, iss, aud string) string {
		maps.Copy(claims, map[string]any{"iss": iss, "aud": aud, "exp": 1 << 32})
		return issuer.Token(claims)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /computeMetadata/v1/instance/service-accounts/default/identity",
		func(w http.ResponseWriter, r *http.Request) {
			if r.Header.Get("Metadata-Flavor") != "Google" || r.FormValue("format") != "full" {
				http.Error(w, "", http.StatusForbidden)
				return
			}
			fmt.Fprint(w, signed(idptest.GCP("42"), "https://accounts.google.com", r.FormValue("audience")))
		})
	mux.HandleFunc("GET /metadata/identity/oauth2/token", func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Metadata") != "true" || r.FormValue("api-version") == "" {
			http.Error(w, "", http.StatusBadRequest)
			return
		}
		const iss = "https://sts.windows.net/" + idptest.AzureTenant + "/"
		fmt.Fprintf(w, `{"token_type":"Bearer","access_token":%q}`,
			signed(idptest.AzureFor("web-2", r.FormValue("resource")), iss, r.FormValue("resource")))
	})
	metadata := httptest.NewServer(mux)
	t.Cleanup(metadata.Close)
	bin := t.TempDir()
	script := "#!/bin/sh\ncase \"$*\" in 'sts get-web-identity-token --audience countersign '*) ;;\n" +
		"*) exit 252; esac\necho " + signed(idptest.AWS("i-0abc"), issuer.URL, "countersign") + "\n"
	// A shell writes the script. Were it open for writing here, a parallel test's fork could make it busy.
	write := exec.Command("sh", "-c", `cat > aws && chmod 700 aws`)
	write.Dir, write.Stdin = bin, strings.NewReader(script)
	if err := write.Run(); err != nil {
		t.Fatal(err)
	}
	return []string{
		"PATH=" + bin, "GCE_METADATA_HOST=" + metadata.Listener.Addr().String(),
		"AZURE_POD_IDENTITY_AUTHORITY_HOST=" + metadata.URL, "IDENTITY_ENDPOINT=",
	}
}

// TestCloudInstances joins an instance of each cloud to three members, and runs the manual's lines for join tokens.
func TestCloudInstances(t *testing.T) {
	t.Parallel()
	harness.TypesManual(t)
	issuer, dir := idptest.New(t), t.TempDir()
	roots, keys := filepath.Join(dir, "roots.pem"), filepath.Join(dir, "jwks.json")
	harness.WriteFile(t, roots, issuer.CA)
	harness.WriteFile(t, keys, issuer.JWKS())
	w := harness.NewWorldOf(t, harness.Bin, 3, "", func(c *cluster.Cluster) {
		c.TrustDomain = "example.org"
		c.Prepare = func(m *cluster.Member) error {
			m.Env = append(m.Env, "SSL_CERT_FILE="+roots)
			return nil
		}
	})
	uid := fmt.Sprint("unix:uid:", os.Getuid())
	places := map[string]string{"https://ID.tokens.sts.global.api.aws": issuer.URL, "unix:user:www-data": uid}
	harness.DeclarePlaces(t, places)
	if out := typeLines(w, places, "countersign"); !strings.Contains(out, "role=web") ||
		!strings.Contains(out, "revoked") {
		t.Errorf("the manual's lines print:\n%s", out)
	}
	// With --jwks-file, members ask neither Google nor Microsoft for keys.
	w.MustAdmin("idp", "add", "gcp", "--preset", "gcp", "--agents", "--jwks-file", keys,
		"--require", "google.compute_engine.project_number=411143350000")
	w.MustAdmin("idp", "add", "azure", "--preset", "azure", "--agents", "--jwks-file", keys,
		"--require", "tid="+idptest.AzureTenant, "--audience", idptest.AzureAudience)
	w.CreateEntry("-s", "agent:gcp-project:shop", "-s", uid, "--id", "spiffe://example.org/gcp/{agent:gcp-instance}")
	w.CreateEntry("-s", "agent:azure-identity:"+idptest.AzureIdentity, "-s", uid, "--id", "spiffe://example.org/azure")

	env := append(standIns(t, issuer), "NODE_NAME=ip-10-0-0-1")
	const aws = "{cloud: {platform: aws}}"
	agents := map[string]*cluster.Agent{
		"aws": machine(w, "aws", aws, env...), "gcp": machine(w, "gcp", "{cloud: {platform: gcp}}", env...),
		"azure": machine(w, "azure", `{cloud: {platform: azure, audience: "`+idptest.AzureAudience+`"}}`, env...),
	}
	for kind, name := range map[string]string{"aws": "ip-10-0-0-1", "gcp": "web-1", "azure": "web-2"} {
		w.Serves(agents[kind])
		if a := listed(w, kind); a.Name != name || !strings.HasPrefix(a.Address, "127.") {
			t.Errorf("listed as %+v", a)
		}
	}

	// Another process of the instance is refused, and the agent returns after a reboot.
	a, id := agents["aws"], listed(w, "aws").ID
	other := machine(w, "other", aws, env...)
	w.NotReady(other.Health, "a different persistent key")
	other.Kill()
	w.Reboot(a)
	w.Serves(a)

	// An agent that has lost its key says what to do, and needs no restart afterwards.
	a.Kill()
	harness.RemoveAll(t, a.KeyFile())
	w.Again(a)
	w.NotReady(a.Health, "countersign agent evict "+id)
	w.MustAdmin("agent", "evict", id)
	w.Serves(a)

	w.MustAdmin("idp", "delete", "gcp")
	w.Eventually("the agent withdraws its SVIDs", func() error {
		if _, err := w.Fetch(agents["gcp"]); err == nil {
			return errors.New("it still serves")
		}
		return nil
	})
}
