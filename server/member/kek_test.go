package member

import (
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/seal"
)

// standIn answers like a Vault with a transit engine and AppRole, as far as a member asks.
type standIn struct {
	*httptest.Server
	mu      sync.Mutex
	status  int // of every answer but those to logins; 0: it works
	sealed  bool
	rejects bool            // every secret ID
	live    map[string]bool // tokens
	made    int
	renewed int
	uses    int                  // that every token has; 0: unlimited
	wrapped map[string][2]string // plaintext and place by ciphertext
}

func newStandIn(t *testing.T) *standIn {
	v := &standIn{live: map[string]bool{}, wrapped: map[string][2]string{}}
	v.Server = httptest.NewTLSServer(v)
	t.Cleanup(v.Close)
	return v
}

func (v *standIn) set(f func()) {
	v.mu.Lock()
	defer v.mu.Unlock()
	f()
}

// now reads one of its numbers.
func (v *standIn) now(f func() int) int {
	v.mu.Lock()
	defer v.mu.Unlock()
	return f()
}

func (v *standIn) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	v.mu.Lock()
	defer v.mu.Unlock()
	answer := func(code int, x map[string]any) {
		w.WriteHeader(code)
		_ = json.NewEncoder(w).Encode(x)
	}
	fail := func(code int, why string) { answer(code, map[string]any{"errors": []string{why}}) }
	var in map[string]string
	_ = json.NewDecoder(r.Body).Decode(&in)
	token := r.Header.Get("X-Vault-Token")
	path := strings.TrimPrefix(r.URL.Path, "/v1/")
	auth := func(token string) {
		answer(200, map[string]any{
			"auth": map[string]any{"client_token": token, "lease_duration": 2, "renewable": true},
		})
	}
	switch {
	case v.sealed:
		fail(503, "Vault is sealed")
	case path == "auth/approle/login" && v.rejects:
		fail(400, "invalid role or secret ID")
	case path == "auth/approle/login":
		v.made++
		token = fmt.Sprint("s.", v.made)
		v.live[token] = true
		auth(token)
	case !v.live[token]:
		fail(403, "permission denied")
	case path == "auth/token/lookup-self":
		answer(200, map[string]any{"data": map[string]any{"num_uses": v.uses}})
	case path == "auth/token/renew-self":
		v.renewed++
		auth(token)
	case path == "auth/token/revoke-self":
		delete(v.live, token)
		w.WriteHeader(204)
	case v.status != 0:
		fail(v.status, "no")
	case strings.HasPrefix(path, "transit/encrypt/"):
		name := fmt.Sprint("vault:v1:", base64.StdEncoding.EncodeToString(fmt.Append(nil, len(v.wrapped))))
		v.wrapped[name] = [2]string{in["plaintext"], in["associated_data"]}
		answer(200, map[string]any{"data": map[string]any{"ciphertext": name}})
	case strings.HasPrefix(path, "transit/decrypt/"):
		x, ok := v.wrapped[in["ciphertext"]]
		if !ok || x[1] != in["associated_data"] {
			fail(400, "cipher: message authentication failed")
			return
		}
		answer(200, map[string]any{"data": map[string]any{"plaintext": x[0]}})
	default:
		fail(404, "no handler")
	}
}

// settings name the stand-in as where the seal key is.
func (v *standIn) settings(t *testing.T, dir string) string {
	t.Helper()
	for name, text := range map[string][]byte{
		"ca.pem": pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: v.Certificate().Raw}),
		"secret": []byte("sid"),
	} {
		if err := os.WriteFile(filepath.Join(dir, name), text, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return fmt.Sprintf("seal:\n  key: transit:transit/kek\n  vault:\n    address: %s\n    ca_file: %s/ca.pem\n"+
		"    approle: {role_id: r, secret_id_file: %[2]s/secret}\n", v.URL, dir)
}

// scrape reads the member's metrics.
func scrape(t *testing.T, m *testMember) string {
	t.Helper()
	h, err := m.metrics()
	if err != nil {
		t.Fatal(err)
	}
	w := httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	return w.Body.String()
}

// TestKeyInVault: a member waits for a Vault that is sealed or busy, keeps its token alive, says in time that the next
// start would fail and serves on, and gives the token back.
func TestKeyInVault(t *testing.T) {
	t.Parallel()
	v, dir := newStandIn(t), shortDir(t)
	v.sealed = true
	more := v.settings(t, dir)
	often := func(m *member) { m.probes.Speedup = 10_000 }
	waits := func(m *testMember, says string) {
		t.Helper()
		until(t, "it says what it waits for", func() bool {
			err := m.member.ready()
			return errors.Is(err, identity.ErrUnavailable) &&
				strings.Contains(err.Error(), "waiting for its seal key") &&
				strings.Contains(err.Error(), says)
		})
	}
	m := launchHere(t, dir, "m1", more, often)
	waits(m, "Vault is sealed")
	m.stop()
	if err := <-m.done; err != nil {
		t.Errorf("a stop while it waits ended with %v, want no failure", err)
	}
	m = launchHere(t, dir, "m1", more, often)
	waits(m, "Vault is sealed")
	v.set(func() { v.sealed = false })
	m.wait(t)
	until(t, "the token is renewed", func() bool { return v.now(func() int { return v.renewed }) > 0 })

	usable := func() string {
		for _, line := range strings.Split(scrape(t, m), "\n") {
			if n, ok := strings.CutPrefix(line, "countersign_kek_usable "); ok {
				return n
			}
		}
		return ""
	}
	if got := usable(); got != "1" {
		t.Errorf("countersign_kek_usable is %q", got)
	}
	v.set(func() { v.sealed = true })
	degraded := func() string { return strings.Join(m.member.healthWarnings(), "\n") }
	until(t, "it says that it could not start again", func() bool {
		return strings.Contains(degraded(), "do not restart it") && m.countFailingDependencies() > 0
	})
	if err := m.member.ready(); err != nil {
		t.Errorf("it serves no longer: %v", err)
	}
	if got := usable(); got != "0" {
		t.Errorf("countersign_kek_usable is %q", got)
	}
	conn, err := grpc.NewClient("unix:"+m.c.AdminSocket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	res, err := adminv1.NewCheckupClient(conn).Examine(t.Context(), &adminv1.ExamineRequest{})
	if err != nil {
		t.Fatal(err)
	}
	found := 0
	for _, f := range res.Findings {
		if strings.Contains(f.What+f.Todo, "do not restart it") {
			found++
			if f.Check != "seal" || f.Where != "member m1" {
				t.Errorf("found as %v", f)
			}
		}
	}
	if found != 1 {
		t.Errorf("check says it %d times", found)
	}
	v.set(func() { v.sealed = false })
	until(t, "it is well again", func() bool { return !strings.Contains(degraded(), "do not restart it") })

	stop := func() {
		t.Helper()
		m.stop()
		if err := <-m.done; err != nil {
			t.Fatal(err)
		}
	}
	stop()
	if n := v.now(func() int { return len(v.live) }); n != 0 {
		t.Errorf("%d tokens are left", n)
	}
	v.set(func() { v.status = http.StatusTooManyRequests })
	m = launchHere(t, dir, "m1", more, often)
	waits(m, "429")
	v.set(func() { v.status = 0 })
	m.wait(t)
	stop()

	// A permanent error is reported at once, and no data is lost.
	v.set(func() { v.status = http.StatusForbidden })
	m = launchHere(t, dir, "m1", more, often)
	if err := <-m.done; !errors.Is(err, seal.ErrDenied) || strings.Contains(err.Error(), "empty") {
		t.Errorf("without the right to decrypt: %v", err)
	}
	v.set(func() { v.status = 0; v.wrapped = nil })
	m = launchHere(t, dir, "m1", more, often)
	if err := <-m.done; !errors.Is(err, seal.ErrOpen) || !strings.Contains(err.Error(), "Never do so on all members") {
		t.Errorf("with another key: %v", err)
	}
}

// A running member has its key in memory. It warns if the file is gone, because the next start needs it.
func TestKeyFileThatIsGone(t *testing.T) {
	m := startHere(t, shortDir(t), "m1", "", func(m *member) {
		m.probes.Speedup = 10_000
	})
	if d := m.member.healthWarnings(); len(d) != 0 {
		t.Fatalf("degraded: %q", d)
	}
	if err := os.Rename(m.data.File("kek"), m.data.File("kek")+"2"); err != nil {
		t.Fatal(err)
	}
	until(t, "it says so", func() bool {
		d := m.member.healthWarnings()
		return len(d) == 1 && strings.Contains(d[0], "kek")
	})
	if err := os.Rename(m.data.File("kek")+"2", m.data.File("kek")); err != nil {
		t.Fatal(err)
	}
	until(t, "it is well again", func() bool { return len(m.member.healthWarnings()) == 0 })
}
