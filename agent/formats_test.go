package agent

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

// TestFirstReleaseState takes up testdata/release1, the state folder of an agent of the first release (commit c55a31e)
// that was stopped on 18 December 2026. Its keys are of use for nothing else.
func TestFirstReleaseState(t *testing.T) {
	dir := filepath.Join(memoryDir(t), "state")
	if err := os.CopyFS(dir, os.DirFS("testdata/release1")); err != nil {
		t.Fatal(err)
	}
	for _, path := range []string{dir, dir + "/svid"} {
		if err := os.Chmod(path, 0o700); err != nil {
			t.Fatal(err)
		}
	}
	for _, file := range append(must(filepath.Glob(dir+"/*.json")), must(filepath.Glob(dir+"/svid/*.json"))...) {
		if err := os.Chmod(file, 0o600); err != nil { // git keeps no more than who may execute it
			t.Fatal(err)
		}
	}
	cfg := newCluster(t).config()
	cfg.Servers, cfg.StateDir = []string{"127.0.0.1:1"}, dir // it is not run, and asks nobody
	cfg.Pin = "sha256:4a99e1cec2b1cbe0cb4edd785a1ea47df61952095b170b7be5983e5ecbda5c34"
	a := must(New(cfg))
	now := time.Date(2026, 12, 18, 17, 0, 0, 0, time.UTC)
	a.restore(now)
	if o := a.own.Load(); o == nil ||
		o.id.String() != "spiffe://example.org/countersign/agent/join/EDC7JRO5UCDHNM63STO63P2DGM" {
		t.Errorf("its own SVID: %+v", o)
	}
	if tr := a.trust.Load(); tr == nil || tr.own.Sequence != 3 || len(tr.own.X509) != 2 {
		t.Errorf("the bundle: %+v", tr)
	}
	if m := a.members.Load(); m == nil || !slices.Equal(*m, []string{"127.0.0.1:28443"}) {
		t.Errorf("the members: %v", m)
	}
	if n, _ := a.cache.counts(); n != 1 {
		t.Errorf("%d workloads", n)
	}
	if until := a.cache.detachedUses(now)["ea15b9f956e8b5629321d46d4124469bc4a71963"]; until.Day() != 19 {
		t.Errorf("what programs have that are gone lasts until %v", until)
	}
	if !a.cache.uses.since.IsZero() {
		t.Error("it does not know what was handed out before")
	}
}

// TestKeyFileSample reads a key file as it was written, writes the same, and refuses that of a newer release.
func TestKeyFileSample(t *testing.T) {
	data := must(os.ReadFile("testdata/key.json"))
	f, key, err := parseKeyFile(data)
	if err != nil || key == nil || f.SPIFFEID != "spiffe://example.org/countersign/agent/join/1" ||
		len(f.Spent) != 32 || f.Pin != "sha256:"+strings.Repeat("ab", 32) ||
		!slices.Equal(f.Members, []string{"ca-1.example.org:8443"}) || f.trust() == nil || f.trust().own.Sequence != 1 {
		t.Errorf("%+v, %v", f, err)
	}
	if again := must(encodeKeyFile(f)); !bytes.Equal(again, bytes.TrimSpace(data)) {
		t.Errorf("it is written as %s", again)
	}
	if _, _, err := parseKeyFile(bytes.Replace(data, []byte(`"version":1`), []byte(`"version":2,"new":1`),
		1)); err == nil || !strings.Contains(err.Error(), "run the newer release") {
		t.Errorf("a newer one: %v", err)
	}
}
