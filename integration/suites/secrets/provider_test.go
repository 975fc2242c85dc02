//go:build integration

package secrets

import (
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

// TestProviderManual runs docs/identities/ci-jobs.md with three members and npm's oidc-provider, and adds a database
// login.
func TestProviderManual(t *testing.T) {
	t.Parallel()
	harness.TypesManual(t)
	dir, backend := t.TempDir(), harness.FreeAddress(t)
	front := httptest.NewTLSServer(&httputil.ReverseProxy{Rewrite: func(r *httputil.ProxyRequest) {
		r.SetURL(&url.URL{Scheme: "http", Host: backend})
		r.SetXForwarded()
	}})
	defer front.Close()
	roots := filepath.Join(dir, "roots.pem")
	harness.WriteFile(t, roots, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: front.Certificate().Raw}))
	w := &harness.DBWorld{World: harness.NewWorldOf(t, harness.Bin, 3, "", func(c *cluster.Cluster) {
		c.TrustDomain = "example.org"
		c.Prepare = func(m *cluster.Member) error {
			m.Env = append(m.Env, "SSL_CERT_FILE="+roots)
			return nil
		}
	})}
	script, err := filepath.Abs("testdata/oidcprovider/provider.mjs")
	w.Must(err)
	_, port, _ := strings.Cut(backend, ":")
	_, err = w.Start("oidc-provider", nil, nil, "node", script,
		cluster.Tool("oidcprovider/node_modules/oidc-provider/lib/index.js"), front.URL, port)
	w.Must(err)
	for file, owner := range map[string]string{"token": "4711", "foreign": "666"} {
		w.Eventually("the provider issues a token", func() error {
			token, err := clientCredentials(front, owner)
			harness.WriteFile(t, filepath.Join(dir, file), []byte(token))
			return err
		})
	}
	w.Must(os.WriteFile(filepath.Join(dir, "release"), []byte("#!/bin/sh\necho $KEY $COUNTERSIGN_SPIFFE_ID\n"), 0o700))
	harness.WriteFile(t, filepath.Join(dir, "key"), []byte("s3cret"))
	w.MustAdmin("secret", "put", "ci/key", "--file", filepath.Join(dir, "key"))
	var bundle struct {
		Pin string `json:"ca_pin"`
	}
	w.Must(json.Unmarshal([]byte(w.MustAdmin("bundle", "show", "-o", "json")), &bundle))

	// The admin asks the first member, and the job the last.
	job, socket := w.Members[2], filepath.Join(w.Dir, "job", "agent.sock")
	places := map[string]string{
		"https://ci.example.org": front.URL, "ca:8443": job.Address, "sha256:...": bundle.Pin,
		"/run/job/agent.sock": socket,
	}
	harness.DeclarePlaces(t, places)
	env := []string{
		"PATH=" + harness.Bin + ":" + os.Getenv("PATH"), "COUNTERSIGN_ADMIN_SOCKET=" + w.Members[0].Socket,
		"COUNTERSIGN_HEALTH=127.0.0.1:0", "GORACE=" + os.Getenv("GORACE"),
	}
	shell := &harness.Terminal{T: t, Ctx: w.Ctx, Dir: dir, Env: env, Enter: func(f func() error) error { return f() }}
	refuses := func(line, says string) {
		w.Eventually(line+" is refused", func() error {
			if _, stderr, err := shell.Run(line); err == nil || !strings.Contains(stderr, says) {
				return fmt.Errorf("%v: %s", err, stderr)
			}
			return nil
		})
	}
	const id = "spiffe://example.org/ci/shop"
	direct := " --direct --server " + job.Address + " --ca-pin " + bundle.Pin + " --token-path "
	bySidecar := "countersign-agent fetch x509 --endpoint unix://" + socket
	var login harness.DBLogin
	var session harness.SQLSession
	for _, l := range harness.DutyLines(t) {
		line, want := l.Text, ""
		for from, to := range places {
			line = strings.ReplaceAll(line, from, to)
		}
		switch words := strings.Fields(line); words[1] + " " + words[2] {
		case "fetch x509":
			want = id
		case "secret get":
			want = "s3cret"
		case "exec --direct":
			want = "s3cret " + id
		case "idp list":
			want = front.URL
		case "sidecar --servers":
			_, err := w.Start("sidecar", env, nil, "sh", "-c", "cd "+dir+" && exec "+line)
			w.Must(err)
			harness.NoteRun(t, line)
			line, want = bySidecar, id
		case "idp delete":
			refuses("countersign-agent fetch x509"+direct+"foreign", `repository_owner_id is "666"`)
			login, session = jobLogin(w, shell, "countersign-agent secret get database/shop -o json"+direct+"token")
		}
		// The job's member may be behind the admin's.
		w.Eventually(line, func() error {
			out, stderr, err := shell.Run(line)
			if err != nil || !strings.Contains(out, want) {
				return fmt.Errorf("want %q: %v: %s%s", want, err, out, stderr)
			}
			return nil
		})
	}
	w.Ended(login, session)
	refuses(bySidecar, "issuer is unknown")
	refuses("countersign-agent fetch x509"+direct+"token", "issuer is unknown")
}

// jobLogin adds a database whose logins last a day, and opens a session with the login that the line prints.
func jobLogin(w *harness.DBWorld, shell *harness.Terminal, line string) (l harness.DBLogin, _ harness.SQLSession) {
	w.Db = harness.NewSQLServer(w, dblogin.PostgreSQL)
	w.Db.Empower()
	w.MustAdmin(w.Db.Add("shop", "--ttl", "24h")...)
	w.MustAdmin("secret", "policy", "set", "database/", "--id", "spiffe://example.org/ci/shop", "--can", "read")
	var got struct {
		Value     []byte    `json:"value"`
		ExpiresAt time.Time `json:"expires_at"`
	}
	w.Eventually("the job gets a login", func() error {
		out, stderr, err := shell.Run(line)
		if err != nil {
			return errors.New(stderr)
		}
		return json.Unmarshal([]byte(out), &got)
	})
	if left := time.Until(got.ExpiresAt); left < time.Hour || left > 75*time.Minute {
		w.T.Errorf("the login lasts %v: want the rest of the token's 15 minutes, and an hour", left)
	}
	w.Must(json.Unmarshal(got.Value, &l))
	session := w.Db.Session(l.Username, l.Password, "shop")
	w.Db.Ask(session, "SELECT 1")
	return l, session
}

// clientCredentials gets a token by RFC 6749 section 4.4.
func clientCredentials(provider *httptest.Server, client string) (string, error) {
	form := strings.NewReader("grant_type=client_credentials")
	req, err := http.NewRequest(http.MethodPost, provider.URL+"/token", form)
	if err != nil {
		return "", err
	}
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	req.SetBasicAuth(client, "secret")
	resp, err := provider.Client().Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	var answer struct {
		Token string `json:"access_token"`
		Why   string `json:"error_description"`
	}
	if err := json.NewDecoder(resp.Body).Decode(&answer); err != nil || answer.Token == "" {
		return "", fmt.Errorf("%s: %s: %v", resp.Status, answer.Why, err)
	}
	return answer.Token, nil
}
