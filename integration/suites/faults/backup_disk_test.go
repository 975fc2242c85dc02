//go:build integration

package faults

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/integration/internal/harness"
)

// TestBackupOnAFullDisk: a backup that does not fit leaves the previous file and no partial one.
func TestBackupOnAFullDisk(t *testing.T) {
	w := harness.WorldOf(t, 1, "")
	w.SetBackupKey()
	small := filepath.Join(t.TempDir(), "small")
	if err := os.Mkdir(small, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Mount("tmpfs", small, "tmpfs", 0, "size=128k,mode=0700"); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := syscall.Unmount(small, 0); err != nil {
			t.Error(err)
		}
	})
	file := filepath.Join(small, "backup")
	w.MustAdmin("backup", "save", file)
	c, closeConn, err := w.Members[0].AdminConn()
	if err != nil {
		t.Fatal(err)
	}
	defer closeConn()
	for i := range 60 {
		var names []string
		for j := range 30 {
			names = append(names,
				fmt.Sprintf("n%d.%s.%s.internal", j, strings.Repeat("x", 60), strings.Repeat("y", 60)))
		}
		if _, err := c.CreateEntry(w.Ctx, &adminv1.Entry{
			SpiffeId:  fmt.Sprintf("spiffe://%s/w/%d", harness.TrustDomain, i),
			Selectors: []string{fmt.Sprintf("k8s:ns:n%d", i)}, DnsNames: names,
		}); err != nil {
			t.Fatal(err)
		}
	}
	for _, args := range [][]string{{"backup", "save", file + "2"}, {"backup", "save", file, "--force"}} {
		if _, err := w.Admin(w.Ctx, args...); err == nil || !strings.Contains(err.Error(), "no space left on device") {
			t.Errorf("%v: %v", args, err)
		}
		list, err := os.ReadDir(small)
		if err != nil || len(list) != 1 {
			t.Errorf("%v left %v, %v", args, list, err)
		}
		w.MustAdmin("backup", "inspect", file)
	}
	// A restore onto a full disk fails too.
	p := harness.NewPlace(t, "ca-1", "")
	if err := os.RemoveAll(file); err != nil {
		t.Fatal(err)
	}
	large := filepath.Join(p.Member.Dir, "large")
	w.MustAdmin("backup", "save", large)
	p.YAML = strings.Replace(p.YAML, p.Data(""), filepath.Join(small, "data"), 1)
	p.Configure(t, "seal: {key: 'file:"+p.Member.Dir+"/kek'}\nbackup: {key: '"+w.BackupKey()+"'}\n")
	conf := filepath.Join(p.Member.Dir, "server.yaml")
	p.Refused(t, harness.ExitFailure, []string{"no space left on device"}, "countersign", "backup", "restore",
		large, "-c", conf)
	p.Refused(t, harness.ExitFailure, []string{"a restore into", "was interrupted"},
		"countersign", "server", "run", "-c", conf)
}
