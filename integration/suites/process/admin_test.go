//go:build integration

package process

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestRemoteAdmin: a workload whose entry makes it an operator administers the cluster remotely, for as long as the
// entry exists.
func TestRemoteAdmin(t *testing.T) {
	t.Parallel()
	w := harness.NewWorld(t, 3, "")
	a := w.Agent()
	id := "spiffe://" + harness.TrustDomain + "/ops/alice"
	entry := w.AdminEntry(a, id, "operator")
	servers := w.Members[1].Address + "," + w.Members[2].Address
	as := func(args ...string) harness.Result {
		return w.Countersign([]string{"SPIFFE_ENDPOINT_SOCKET=" + a.Endpoint()}, append(args, "--member", servers)...)
	}
	ok := func(args ...string) string {
		t.Helper()
		r := as(args...)
		if r.Code != 0 {
			t.Fatalf("%v: exit code %d: %s", args, r.Code, r.Errs)
		}
		return r.Out
	}
	refused := func(why string, args ...string) {
		t.Helper()
		if r := as(args...); r.Code != 4 || !strings.Contains(r.Errs, why) || !strings.Contains(r.Errs, "request ID") {
			t.Errorf("%v: exit code %d: %s", args, r.Code, r.Errs)
		}
	}
	w.Eventually("the agent gives the admin's SVID", func() error {
		if r := as("status"); r.Code != 0 {
			return errors.New(r.Errs)
		}
		return nil
	})
	// Reads and writes by the same commands as on the socket.
	if out := ok("entry", "list", "-o", "json"); !strings.Contains(out, entry) {
		t.Errorf("the list lacks its own entry: %s", out)
	}
	ok("cluster", "status")
	ok("status", "--as", id)
	if r := as("status", "--as", id+"x"); r.Code != 3 || !strings.Contains(r.Errs, id) {
		t.Errorf("as somebody else: exit code %d: %s", r.Code, r.Errs)
	}
	var made struct{ ID string }
	if err := json.Unmarshal([]byte(ok("entry", "create", "-s", "k8s:ns:shop", "--id", "spiffe://"+harness.TrustDomain+
		"/shop",
		"-o", "json")), &made); err != nil {
		t.Fatal(err)
	}
	w.MustAdmin("entry", "show", made.ID)
	if tok := ok("token", "create", "--agent"); len(tok) < 40 {
		t.Errorf("token %q", tok)
	}
	// Shell completion works remotely too.
	if r := w.Countersign([]string{"SPIFFE_ENDPOINT_SOCKET=" + a.Endpoint()}, "__complete", "entry", "show",
		"--member", servers, ""); !strings.Contains(r.Out, made.ID) {
		t.Errorf("completing an entry's name: %s%s", r.Out, r.Errs)
	}
	if out, err := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, "countersign-agent"), "__complete", "fetch",
		"jwt", "--endpoint", a.Endpoint(), "--id", "").Output(); err != nil || !strings.Contains(string(out), id) {
		t.Errorf("completing an identity: %s, %v", out, err)
	}
	// A strict change is made unless it has a warning, and every member applies it.
	ok("entry", "update", made.ID, "--add-selector", "k8s:sa:web", "--strict")
	for _, m := range w.Members {
		r := w.Countersign(nil, "entry", "update", made.ID, "-s", "k8s:ns:shop", "--strict", "--socket", m.Socket)
		if r.Code != 1 || !strings.Contains(r.Errs, "no longer requires k8s:sa:web") {
			t.Errorf("a strict update that widens, at %s: exit code %d: %s", m.Name, r.Code, r.Errs)
		}
	}
	// A dry run describes the change and does not make it.
	if out := ok("entry", "delete", made.ID, "--dry-run"); !strings.Contains(out, "would be deleted") ||
		!strings.Contains(out, "Nothing was changed") {
		t.Errorf("a dry run says %s", out)
	}
	ok("entry", "show", made.ID)
	if r := as("entry", "delete", "none", "--dry-run"); r.Code != 3 {
		t.Errorf("a dry run on nothing: exit code %d: %s", r.Code, r.Errs)
	}
	refused("needs the role security", "entry", "create", "-s", "k8s:ns:mine", "--id", "spiffe://"+harness.TrustDomain+
		"/mine",
		"--admin", "--dry-run")
	refused("needs the role security", "seal", "rotate", "--dry-run")
	if out := w.MustAdmin("seal", "rotate", "--dry-run"); !strings.Contains(out, "Data key 2 would be created") {
		t.Errorf("a dry run says %s", out)
	}
	if out := w.MustAdmin("cluster", "remove", "ca-3", "--dry-run", "-o", "json"); !strings.Contains(out, `"effects"`) {
		t.Errorf("a dry run says %s", out)
	}
	// These commands need a higher role.
	for _, args := range [][]string{
		{"seal", "rotate"}, {"token", "create", "--server"}, {"cluster", "remove", "ca-3"},
		{"backup", "save", filepath.Join(w.Dir, "stolen")},
		{
			"kube", "add", "evil", "--issuer", w.Iss.URL, "--jwks-file", w.Iss.JWKSFile,
			"--default-id", "/evil/{k8s:ns}/{k8s:sa}",
		},
		{"entry", "create", "-s", "k8s:ns:mine", "--id", "spiffe://" + harness.TrustDomain + "/mine", "--admin"},
		{"entry", "update", entry, "--admin-role", "security"},
		{"x509", "mint", "--id", id, "--write", filepath.Join(w.Dir, "self")},
	} {
		refused("needs the role security", args...)
	}
	for _, name := range []string{"stolen", "self"} {
		if _, err := os.Stat(filepath.Join(w.Dir, name)); err == nil {
			t.Errorf("%s is there", name)
		}
	}
	// An admin can also authenticate with a minted SVID in files.
	reader := "spiffe://" + harness.TrustDomain + "/ops/bob"
	w.MustAdmin("entry", "create", "-s", "k8s:cluster:main", "-s", "k8s:ns:nobody", "--id", reader,
		"--admin-role", "reader")
	dir := filepath.Join(w.Dir, "bob")
	w.MustAdmin("x509", "mint", "--id", reader, "--write", dir, "--ttl", "10m")
	bob := func(args ...string) harness.Result {
		return w.Countersign([]string{"COUNTERSIGN_MEMBER=" + w.Members[0].Address}, append(args, "--svid", dir)...)
	}
	if r := bob("agent", "list"); r.Code != 0 {
		t.Errorf("a reader with files: exit code %d: %s", r.Code, r.Errs)
	}
	if r := bob("agent", "list", "--member", w.Members[1].Address,
		"--svid-bundle", filepath.Join(dir, "svid.pem")); r.Code != 4 {
		t.Errorf("a member that the bundle does not vouch for: exit code %d: %s", r.Code, r.Errs)
	}
	if r := bob("token", "create", "--agent"); r.Code != 4 || !strings.Contains(r.Errs, "needs the role operator") {
		t.Errorf("a reader writes: exit code %d: %s", r.Code, r.Errs)
	}
	if err := os.Chmod(filepath.Join(dir, "key.pem"), 0o644); err != nil {
		t.Fatal(err)
	}
	if r := bob("agent", "list"); r.Code != 2 || !strings.Contains(r.Errs, "key.pem") {
		t.Errorf("a key that others can read: exit code %d: %s", r.Code, r.Errs)
	}
	// The called member records each call: the caller, its certificate, its role and the outcome.
	out, err := w.Members[1].Admin(w.Ctx, harness.Bin, "audit", "query", "--local", "--who", id, "-o", "json")
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{
		`"action":"admin.create_entry","outcome":"attempted"`, `"action":"admin.rotate_seal","outcome":"refused"`,
		`"kind":"admin"`, `"role":"operator"`, `"serial":"`,
	} {
		if !strings.Contains(out, want) {
			t.Errorf("the records lack %s: %.2000s", want, out)
		}
	}
	// Deleting the entry removes the role.
	w.MustAdmin("entry", "delete", entry)
	if r := as("status"); r.Code != 4 {
		t.Errorf("without the entry: exit code %d: %s", r.Code, r.Errs)
	}
}

// A minted SVID stays valid after its entry is deleted, but loses its role.
func TestRemoteAdminLosesPower(t *testing.T) {
	t.Parallel()
	w := harness.NewWorld(t, 1, "")
	id := "spiffe://" + harness.TrustDomain + "/ops/carol"
	entry := w.CreateEntry("-s", "k8s:cluster:main", "-s", "k8s:ns:nobody", "--id", id, "--admin-role", "security")
	dir := filepath.Join(w.Dir, "carol")
	w.MustAdmin("x509", "mint", "--id", id, "--write", dir)
	carol := func(args ...string) harness.Result {
		return w.Countersign(nil, append(args, "--svid", dir, "--member", w.Members[0].Address)...)
	}
	if r := carol("seal", "rotate", "-o", "json"); r.Code != 0 {
		t.Fatalf("exit code %d: %s", r.Code, r.Errs)
	}
	w.SetBackupKey()
	if r := carol("backup", "save", filepath.Join(w.Dir, "backup")); r.Code != 0 {
		t.Fatalf("exit code %d: %s", r.Code, r.Errs)
	}
	follow := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, "countersign"), "audit", "tail", "-f", "--svid",
		dir, "--member", w.Members[0].Address)
	var errs bytes.Buffer
	follow.Stderr = &errs
	lines, err := follow.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := follow.Start(); err != nil {
		t.Fatal(err)
	}
	if _, err := lines.Read(make([]byte, 1)); err != nil { // the stream is open
		t.Fatal(err)
	}
	go func() {
		for b := make([]byte, 4096); ; {
			if _, err := lines.Read(b); err != nil {
				return
			}
		}
	}()
	w.MustAdmin("entry", "delete", entry)
	if r := carol("status"); r.Code != 4 || !strings.Contains(r.Errs, "is not an admin") {
		t.Errorf("without the entry: exit code %d: %s", r.Code, r.Errs)
	}
	if err := follow.Wait(); err == nil || !strings.Contains(errs.String(), "is not an admin") {
		t.Errorf("the stream ended with %v: %s", err, errs.String())
	}
	// The SVID of a member or an agent is never an admin's.
	client, err := w.NewClient(w.Ctx, "")
	if err != nil {
		t.Fatal(err)
	}
	if r := w.Countersign(nil, "entry", "create", "-s", "k8s:ns:x", "--id", client.ID, "--admin",
		"--socket", w.Members[0].Socket); r.Code != 2 {
		t.Errorf("an agent as an admin: exit code %d: %s", r.Code, r.Errs)
	}
}

// TestCheck: check finds the faults of a running installation, from the machine of a member and from elsewhere.
func TestCheck(t *testing.T) {
	t.Parallel()
	w := harness.NewWorld(t, 3, "admin: {ids: [{id: spiffe://"+harness.TrustDomain+"/ops/dora, role: reader}]}\n")
	w.CreateEntry("-s", "agent:kind:x509pop", "-s", "unix:uid:4242",
		"--id", "spiffe://"+harness.TrustDomain+"/ops/dora")
	dir := filepath.Join(w.Dir, "dora")
	w.MustAdmin("x509", "mint", "--id", "spiffe://"+harness.TrustDomain+"/ops/dora", "--write", dir)
	type finding struct{ Severity, Check, Where, What, Todo string }
	// check wants an exit code and findings; on a starved machine members lose sight of each other for a moment, which
	// check rightly says.
	check := func(code int, want func([]finding) bool, args ...string) {
		t.Helper()
		w.Eventually(fmt.Sprintf("check %v ends with %d", args, code), func() error {
			r := w.Countersign(nil, append([]string{"check", "-o", "json"}, args...)...)
			var rep struct{ Findings []finding }
			if err := json.Unmarshal([]byte(r.Out), &rep); err != nil || r.Code != code || !want(rep.Findings) {
				return fmt.Errorf("exit code %d, %v: %s%s", r.Code, err, r.Out, r.Errs)
			}
			return nil
		})
	}
	has := func(fs []finding, check, where string) bool {
		for _, f := range fs {
			if f.Check == check && strings.Contains(f.Where, where) && f.Todo != "" {
				return true
			}
		}
		return false
	}
	m := w.Members[0]
	here := []string{"--socket", m.Socket, "-c", filepath.Join(m.Dir, "server.yaml")}
	there := []string{"--member", m.Address, "--svid", dir, "--timeout", "60s"}
	with := func(args []string, more ...string) []string { return append(append([]string{}, args...), more...) }
	// A cluster made for a test has its keys in files and no backups, on whatever disk there is. Its first member lists
	// no peers. Nothing else is wrong with it.
	const known = "--ignore=kek,kek-here,backups,disk,kube-clusters"
	check(0, func(fs []finding) bool { return len(fs) == 1 && has(fs, "peers", "ca-1") }, with(there, known)...)
	check(0, func(fs []finding) bool { // these are notices
		return has(fs, "kek", "ca-2") && has(fs, "kek-here", "kek") && has(fs, "backups", "cluster")
	}, with(here, "--ignore=disk")...)
	if err := os.Chmod(filepath.Join(m.Dir, "data", "keyring"), 0o644); err != nil {
		t.Fatal(err)
	}
	w.Members[2].Kill()
	check(1, func(fs []finding) bool { return has(fs, "members", "ca-3") && has(fs, "members", "cluster") },
		with(there, known)...)
	check(1, func(fs []finding) bool { return has(fs, "files", "keyring") }, with(there, known)...)
	check(1, func(fs []finding) bool { return has(fs, "files", "keyring") && has(fs, "members", "ca-3") },
		with(here, known)...)
	// The table is for people.
	if r := w.Countersign(nil, append([]string{"check"}, there...)...); r.Code != 1 ||
		!strings.Contains(r.Out, "\n    $ countersign cluster status\n") {
		t.Errorf("exit code %d: %s%s", r.Code, r.Out, r.Errs)
	}
}
