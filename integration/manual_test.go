package integration

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/config"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/testing/manual"
)

// TestManualIsRun fails for a command line of the manual that no plan types and that is no test's duty.
func TestManualIsRun(t *testing.T) {
	lines, duties := harness.ManualLines(t), harness.ManualDuties()
	var source string
	files, _ := filepath.Glob("suites/*/*_test.go")
	for _, file := range append(files, "manual_test.go") {
		source += harness.TextOf(t, file)
	}
	files, _ = filepath.Glob(filepath.Join(harness.Plans, "*"))
	var typed []manual.Line
	for _, file := range files {
		if filepath.Ext(file) != ".plan" && filepath.Base(file) != "lib.bash" &&
			!strings.Contains(source, `(harness.Plans, "`+filepath.Base(file)+`")`) {
			t.Errorf("no test runs %s: name it *.plan, or pass it to runPlan", file)
		}
		_, more := harness.ExpandPlan(t, file, lines)
		typed = append(typed, more...)
	}
	for _, l := range lines {
		if !slices.Contains(typed, l) && !slices.ContainsFunc(duties, func(d harness.Duty) bool {
			return d.Covers(l)
		}) {
			t.Errorf("%s: no test runs this line; add it to a plan in integration/%s, or to harness.ManualDuties:\n%s",
				l.Where(), harness.Plans, l.Text)
		}
	}
	for _, d := range duties {
		test, _, _ := strings.Cut(d.Test, "/")
		if !regexp.MustCompile(`\nfunc ` + test + `\(.*\n(\t.*\n)*\t+harness\.TypesManual\(t\)\n`).MatchString(source) {
			t.Errorf("%s has a duty, but does not call harness.TypesManual", d.Test)
		}
		for _, s := range d.Lines {
			if !slices.ContainsFunc(lines, func(l manual.Line) bool {
				return l.Page == d.Page && harness.Selects(s, l)
			}) {
				t.Errorf("%s: %s has no line for %q", d.Test, d.Page, s)
			}
		}
	}
	t.Logf("%d lines, of which plans type %d", len(lines), len(typed))
}

// safeguard matches the lines that demand or check a peer's certificate, or keep a plaintext port private.
var safeguard = regexp.MustCompile(`(?mi)^.*(ssl_verify|SSL(Proxy)?Verify|CertificateVerification|requestCert|` +
	`require_client|checkServerIdentity|(bind|listen) 127\.0\.0\.1).*$`)

// TestManualExcerpts fails if the lines that a page shows of a file in examples differ from that file, or leave out a
// safeguard.
func TestManualExcerpts(t *testing.T) {
	root, excerpts := os.DirFS(".."), 0
	err := fs.WalkDir(root, "docs", func(page string, _ fs.DirEntry, err error) error {
		if err != nil || filepath.Ext(page) != ".md" {
			return err
		}

		whole, err := manual.Page(root, page)
		if err != nil {
			t.Errorf("checking the excerpts: %v", err)
		}
		const mark = "Excerpt from examples/"
		if strings.Contains(whole, mark) {
			t.Errorf("%s has %q elsewhere than in the first line of a fenced block, so nothing checks it", page, mark)
		}

		shown := harness.TextOf(t, "../"+page)
		excerpts += strings.Count(shown, mark)
		for _, line := range safeguard.FindAllString(whole, -1) {
			if line = strings.TrimSpace(line); strings.Count(shown, line) < strings.Count(whole, line) {
				t.Errorf("an excerpt in %s leaves out %q, want it shown because readers copy the excerpt", page, line)
			}
		}
		return nil
	})
	if err != nil || excerpts == 0 {
		t.Errorf("found %d excerpts (%v), want many", excerpts, err)
	}
}

// TestManualFirstSteps types the README's first steps, which need no root.
func TestManualFirstSteps(t *testing.T) {
	t.Parallel()
	for _, socket := range []string{config.DefaultAdminSocket, config.FormerAdminSocket, config.DefaultAgentSocket} {
		if _, err := os.Lstat(socket); !os.IsNotExist(err) {
			t.Skipf("Countersign is installed on this machine: %s", socket)
		}
	}
	harness.RunPlan(t, filepath.Join(harness.Plans, "first-steps.bash"))
}
