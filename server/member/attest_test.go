package member

import (
	"encoding/pem"
	"os"
	"path/filepath"
	"testing"
	"time"

	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
)

func TestRootsDigest(t *testing.T) {
	newRoot := func() string {
		return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: servertest.RootUntil(t, time.Now())}))
	}
	digest := func(text string) string {
		path := filepath.Join(t.TempDir(), "roots.pem")
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return rootsDigest(path)
	}
	a, b := newRoot(), newRoot()
	if got, want := digest("# ours\n"+b+a+b), digest(a+b); got != want {
		t.Errorf("the same roots in another order give %q, want %q", got, want)
	}
	if got := digest(a); got == digest(b) {
		t.Errorf("two roots both give %q, want different digests", got)
	}
	if got := rootsDigest(""); got != "" {
		t.Errorf("without a file the digest is %q, want none", got)
	}
}

func TestChangedMachineRootsAreReported(t *testing.T) {
	for onDisk, want := range map[string]int{"loaded": 0, "replaced": 1, "": 1} {
		var x checks.Report
		examineMachineRoots(&x, "ca-1", "loaded", onDisk)
		if len(x.Findings) != want {
			t.Errorf("with the roots %q on disk, the findings are %v, want %d", onDisk, x.Findings, want)
		}
	}
}
