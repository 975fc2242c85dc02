//go:build integration

package consumers

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// buildSite builds the manual of a source tree. It returns the site's directory and what the generator printed.
func buildSite(t *testing.T, source string) (site, printed string, err error) {
	t.Helper()
	script, err := filepath.Abs("../deploy/site/build")
	if err != nil {
		t.Fatal(err)
	}
	site = t.TempDir()
	cmd := exec.CommandContext(t.Context(), script, site)
	cmd.Dir = source
	out, err := cmd.CombinedOutput()
	return site, string(out), err
}

// TestSiteInBrowser uses the sidebar and the search, both from files and below a web server's path.
func TestSiteInBrowser(t *testing.T) {
	harness.Slow(t)
	chromium, err := exec.LookPath("chromium")
	if err != nil {
		t.Fatal(err)
	}
	site, printed, err := buildSite(t, "..")
	if err != nil {
		t.Fatalf("building the site: %v\n%s", err, printed)
	}
	server := httptest.NewServer(http.StripPrefix("/manual", http.FileServer(http.Dir(site))))
	defer server.Close()

	// TypeScript looks for modules only beside the script.
	dir := t.TempDir()
	script, modules := filepath.Join(dir, "site.js"), filepath.Join(dir, "node_modules")
	err = errors.Join(os.CopyFS(dir, os.DirFS("testdata/site")),
		os.Symlink(cluster.Tool("browser/node_modules"), modules))
	if err != nil {
		t.Fatal(err)
	}
	for _, args := range [][]string{
		{modules + "/typescript/bin/tsc", "--noEmit", "--checkJs", "--strict", "--noUnusedLocals", "--skipLibCheck",
			"--module", "nodenext", "--typeRoots", modules + "/@types", "--types", "node", script},
		{script, chromium, "file://" + site + "/", server.URL + "/manual/"},
	} {
		if out, err := exec.CommandContext(t.Context(), "node", args...).CombinedOutput(); err != nil {
			t.Errorf("%s failed: %v\n%s", args[0], err, out)
		}
	}
}

func TestSiteRejectsBrokenLinks(t *testing.T) {
	source := t.TempDir()
	for name, text := range map[string]string{
		"LICENSE": "", "README.md": "", "CONTRIBUTING.md": "", "SECURITY.md": "", "raft/DESIGN.md": "",
		"deploy/chart/monitoring/rules.yaml": "", "examples/README.md": "", "docs/dev/README.md": "",
		"docs/README.md":   "## Start\n\n- [Runbooks](RUNBOOKS.md)\n\n[a](no-page.md) [b](../README.md#no-anchor)\n",
		"docs/RUNBOOKS.md": "",

		"docs/previews/cloud-logins.md": "", "docs/reference/ports.md": "",
	} {
		path := filepath.Join(source, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			t.Fatal(err)
		}
		harness.WriteFile(t, path, []byte(text))
	}
	_, printed, err := buildSite(t, source)
	// The third warning is about the pages that the index does not list.
	for _, want := range []string{"no-page.md", "#no-anchor", "reference/ports.md", "3 warnings"} {
		if err == nil || !strings.Contains(printed, want) {
			t.Errorf("got %v, want a failure that names %q:\n%s", err, want, printed)
		}
	}
}
