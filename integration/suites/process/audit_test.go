//go:build integration

package process

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestAuditOfTheCluster: one member shows what all recorded, also while another hangs or is down.
func TestAuditOfTheCluster(t *testing.T) {
	t.Parallel()
	b := harness.NewBroker(t, harness.Bin, 3, "")
	asked, other, third := b.Members[0], b.Members[1], b.Members[2]
	const id = "spiffe://example.org/payroll"
	at := func(m *cluster.Member, args ...string) harness.Result {
		t.Helper()
		r := b.Countersign(nil, append(args, "--socket", m.Socket)...)
		if r.Code != 0 {
			t.Fatalf("%v: %+v", args, r)
		}
		return r
	}
	mint := func(m *cluster.Member) { at(m, "jwt", "mint", "--id", id, "--audience", "x") }
	membersOf := func(out string) string {
		return strings.Join(regexp.MustCompile(`(?m)ca-\d$`).FindAllString(out, -1), " ")
	}
	want := func(members, warning string, args ...string) {
		t.Helper()
		b.Eventually(fmt.Sprint(args, " shows ", members), func() error { // an election may be under way
			r := at(asked, append(args, "--action", "mint.", "--on", id)...)
			if membersOf(r.Out) != members || !regexp.MustCompile(warning).MatchString(r.Errs) {
				return fmt.Errorf("%+v", r)
			}
			return nil
		})
	}
	mint(third)
	mint(asked)
	mint(other)
	want("ca-3 ca-1 ca-2", "^$", "audit", "query")
	want("ca-1 ca-2", "^$", "audit", "tail", "-n", "2")
	if r := at(asked, "audit", "query", "--local", "--on", id); strings.Count(r.Out, "mint.jwt") != 1 {
		t.Errorf("--local: %+v", r)
	}

	b.Allow("shop/", "read")
	b.Put("shop/key")
	b.Eventually("the first read", func() error {
		_, err := b.ShAt(asked, "countersign-agent secret get shop/key")
		return err
	})
	b.Sh("for i in 1 2 3; do countersign-agent secret get shop/key; done")
	b.Eventually("secret uses counts four reads", func() error {
		if r := at(third, "secret", "uses", "shop/key"); !regexp.MustCompile(` 1 +4 `).MatchString(r.Out) {
			return fmt.Errorf("%+v", r)
		}
		return nil
	})
	at(other, "entry", "delete", b.Entry)
	story := at(third, "audit", "query", "--on", harness.ShopID).Out
	if !regexp.MustCompile(`(?s)create_entry.*set_secret_policy.*secret.read .*secret.reread.*delete_entry`).
		MatchString(story) || !strings.Contains(story, "issue.x509") {
		t.Errorf("the identity's story: %s", story)
	}

	output, err := os.Create(filepath.Join(t.TempDir(), "tail"))
	if err != nil {
		t.Fatal(err)
	}
	defer output.Close()
	if _, err := b.Start("tail", nil, output, filepath.Join(harness.Bin, "countersign"),
		"audit", "tail", "-f", "-n", "1", "--action", "mint.", "--socket", asked.Socket); err != nil {
		t.Fatal(err)
	}
	followed := func(members, warning string) {
		t.Helper()
		b.Eventually("tail -f shows "+members, func() error {
			if out := harness.TextOf(t, output.Name()); membersOf(out) != members || !strings.Contains(out, warning) {
				return fmt.Errorf("it shows %s", out)
			}
			return nil
		})
	}
	followed("ca-2", "")
	third.Signal(syscall.SIGSTOP)
	want("ca-1 ca-2", "^warning: member ca-3: its records are missing: it did not answer.*\n$", "audit", "query")
	mint(other)
	followed("ca-2 ca-2", "warning: member ca-3: its records after")
	third.Kill()
	if _, err := asked.Admin(b.Ctx, harness.Bin, "audit", "query", "--require-all"); err == nil ||
		!strings.Contains(err.Error(), "--require-all is set") {
		t.Errorf("--require-all without a member: %v", err)
	}
	want("ca-1 ca-2 ca-2", "^warning: member ca-3: its records are missing.*\n$", "audit", "query")
	if err := b.RestartMember(b.Ctx, third); err != nil {
		t.Fatal(err)
	}
	mint(third)
	followed("ca-2 ca-2 ca-3", "warning: member ca-3: it is reachable again")
}

// TestCompressedAuditFiles: the commands read a compressed file, and report damage to it without hiding the rest.
func TestCompressedAuditFiles(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "audit: {file: {max_size: 1MiB, compress: true}}\n")
	m := w.Members[0]
	dir := filepath.Join(m.Dir, "data", "audit")
	first := filepath.Join(dir, "audit-00000000000000000001.jsonl")
	admin, stop, err := m.AdminConn()
	if err != nil {
		t.Fatal(err)
	}
	defer stop()
	id := func(i int) string { return fmt.Sprintf("spiffe://%s/w%d/", harness.TrustDomain, i) }
	const entries = 400 // the two records of each have more than 3,600 bytes
	for i := range entries {
		e := &adminv1.Entry{Selectors: []string{fmt.Sprint("k8s:ns:n", i)}, SpiffeId: id(i) + strings.Repeat("x", 1800)}
		if _, err := admin.CreateEntry(w.Ctx, e); err != nil {
			t.Fatal(err)
		}
	}
	w.Eventually("the first file is compressed", func() error {
		if _, err := os.Stat(first); err == nil {
			return fmt.Errorf("%s is still there", first)
		}
		return nil
	})
	want := func(code int, pattern string, args ...string) {
		t.Helper()
		r := w.Countersign(nil, append(args, "--socket", m.Socket)...)
		if r.Code != code || !regexp.MustCompile("(?s)"+pattern).MatchString(r.Out+r.Errs) {
			t.Errorf("%v: %+v", args, r)
		}
	}
	want(0, "attempted +admin.create_entry.*/w0/", "audit", "query", "--on", id(0))
	want(0, "nothing altered", "audit", "verify")
	want(0, "nothing altered", "audit", "verify", "--no-signatures", dir)

	if err := os.Truncate(first+".zst", 500); err != nil {
		t.Fatal(err)
	}
	const cutOff = `01\.jsonl\.zst.* has no index at its end`
	want(1, cutOff, "audit", "verify")
	want(1, cutOff, "audit", "verify", "--no-signatures", dir)
	want(0, "/w399/.*audit verify", "audit", "query", "--on", id(entries-1))
	want(2, "/w399/.*"+cutOff, "audit", "query", "--local", "--on", id(entries-1))
	w.CreateEntry("-s", "k8s:ns:a", "--id", id(entries)+"a")
}
