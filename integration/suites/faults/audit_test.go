//go:build integration

package faults

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/integration/internal/harness"
)

// TestAuditOnAFullDisk: with no room for records nothing is decided, the reserve says so, and the member goes on by
// itself once there is room. Then a record is altered on disk, and verification detects that with the bundle alone.
func TestAuditOnAFullDisk(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "audit")
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Mount("tmpfs", dir, "tmpfs", 0, "size=4m,mode=0700"); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := syscall.Unmount(dir, syscall.MNT_DETACH); err != nil {
			t.Error(err)
		}
	})
	w := harness.WorldOf(t, 1, fmt.Sprintf("audit: {file: {dir: %q, max_size: 1048576, reserve: 65536}}\n", dir))
	w.MustAdmin("entry", "create", "-s", "k8s:ns:a", "--id", "spiffe://"+harness.TrustDomain+"/a")
	fill, err := os.Create(filepath.Join(dir, "fill"))
	if err != nil {
		t.Fatal(err)
	}
	for block := make([]byte, 1024); err == nil; {
		_, err = fill.Write(block)
	}
	fill.Close()
	var failed error
	long := strings.Repeat("x", 1500) // so that few records use up the room
	for i := 0; failed == nil; i++ {
		if i > 1000 {
			t.Fatal("a full disk stops nothing")
		}
		_, failed = w.Admin(w.Ctx, "entry", "create", "-s", fmt.Sprintf("k8s:ns:b%d", i),
			"--id", fmt.Sprintf("spiffe://%s/b%d/%s", harness.TrustDomain, i, long))
	}
	if !strings.Contains(failed.Error(), "audit") {
		t.Errorf("the operator is told: %v", failed)
	}
	if out := w.MustAdmin("status"); !strings.Contains(out, "is full") {
		t.Errorf("status does not say why nothing is issued: %s", out)
	}
	if err := os.Remove(fill.Name()); err != nil {
		t.Fatal(err)
	}
	for end := time.Now().Add(time.Minute); strings.Contains(w.MustAdmin("status"), "is full"); {
		if time.Now().After(end) {
			t.Fatal("there is room, and it does not go on")
		}
		time.Sleep(50 * time.Millisecond)
	}
	w.MustAdmin("entry", "create", "-s", "k8s:ns:c", "--id", "spiffe://"+harness.TrustDomain+"/c")
	for _, action := range []string{"audit.full", "audit.recovered"} {
		if out := w.MustAdmin("audit", "query", "--action", action); !strings.Contains(out, action) {
			t.Errorf("no record of %s", action)
		}
	}
	if out := w.MustAdmin("audit", "tail", "-n", "5"); strings.Count(out, "\n") != 4 {
		t.Errorf("tail: %s", out)
	}
	w.MustAdmin("audit", "verify")
	bundle := filepath.Join(t.TempDir(), "bundle.pem")
	if err := os.WriteFile(bundle, []byte(w.MustAdmin("bundle", "show", "--format", "pem")), 0o600); err != nil {
		t.Fatal(err)
	}
	w.Members[0].Stop()
	verify := func(more ...string) (string, error) {
		return w.Members[0].Admin(w.Ctx, w.Bin,
			append([]string{"audit", "verify", dir, "--bundle", bundle}, more...)...)
	}
	if out, err := verify(); err != nil || !strings.Contains(out, "nothing altered") ||
		!strings.Contains(out, ", which is the last") {
		t.Fatalf("%s %v", out, err)
	}
	files, err := filepath.Glob(filepath.Join(dir, "audit-*"))
	if err != nil || len(files) == 0 {
		t.Fatal(files, err)
	}
	altered := uint64(0)
	for _, file := range files {
		raw, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		lines := bytes.SplitAfter(raw, []byte{'\n'})
		for i, l := range lines {
			if r, err := audit.Parse(l); err == nil && r.Action == "admin.create_entry" &&
				bytes.Contains(l, []byte("/c\"")) && altered == 0 {
				altered, lines[i] = r.Seq, bytes.Replace(l, []byte("k8s:ns:c"), []byte("k8s:ns:d"), 1)
			}
		}
		if err := os.WriteFile(file, bytes.Join(lines, nil), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if out, err := verify(); err == nil ||
		!strings.Contains(out+err.Error(), fmt.Sprintf("record %d altered", altered)) ||
		!strings.Contains(out+err.Error(), "covered by signed checkpoint") {
		t.Fatalf("record %d is altered: %s %v", altered, out, err)
	}
}
