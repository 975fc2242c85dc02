package main

import (
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// unpacked builds the archive of the given name, and unpacks it with the system's tar.
func unpacked(t *testing.T, format, version, name string) string {
	t.Helper()
	out := t.TempDir()
	args := []string{"-stage", stage(t), "-out", out, "-arch", "amd64", "-format", format, "-version", version}
	if err := run(args, io.Discard); err != nil {
		t.Fatal(err)
	}
	tar := exec.Command("tar", "-xzf", filepath.Join(out, name), "-C", out, "--strip-components=1")
	if log, err := tar.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, log)
	}
	return out
}

// All formats install the same files. TestDocsLinks in the main module checks the anchors, and that the index links
// to every page.
func TestPackagedManualHasNoDeadLinks(t *testing.T) {
	dir := filepath.Join(unpacked(t, "tar.gz", "v1.2.3", "countersign-1.2.3-linux-amd64.tar.gz"), docDir)
	for _, link := range deadLinks(t, os.DirFS(dir)) {
		t.Errorf("%s is not in the package: add it to manual in pack.go", link)
	}
	if err := os.Remove(filepath.Join(dir, "docs/identities/pods.md")); err != nil {
		t.Fatal(err)
	}
	if len(deadLinks(t, os.DirFS(dir))) == 0 {
		t.Error("the check does not notice a missing page")
	}
}

func deadLinks(t *testing.T, tree fs.FS) (dead []string) {
	t.Helper()
	code := regexp.MustCompile("(?ms)^ *```.*?^ *```|`[^`\n]*`")
	link := regexp.MustCompile(`\]\(([^):#\s]+)[#)]`) // without a colon: not a URL
	err := fs.WalkDir(tree, ".", func(page string, _ fs.DirEntry, err error) error {
		if err != nil || path.Ext(page) != ".md" {
			return err
		}
		text, err := fs.ReadFile(tree, page)
		for _, m := range link.FindAllStringSubmatch(code.ReplaceAllString(string(text), ""), -1) {
			if _, err := fs.Stat(tree, path.Join(path.Dir(page), m[1])); err != nil {
				dead = append(dead, page+": "+m[1])
			}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return dead
}

func TestChartHasTheReleaseVersion(t *testing.T) {
	for described, version := range map[string]string{
		"v1.2.3":                      "1.2.3",
		"v1.2.3-rc.1-5-gabc123-dirty": "1.2.3-rc.1+5.gabc123.dirty",
		"1234567":                     "0.0.0+19700101000000",
	} {
		dir := unpacked(t, "chart", described, "countersign-"+version+".tgz")
		text, err := os.ReadFile(filepath.Join(dir, "Chart.yaml"))
		for _, line := range []string{"version: " + version, `appVersion: "` + described + `"`} {
			if !strings.Contains(string(text), "\n"+line+"\n") {
				t.Errorf("Chart.yaml lacks %s (%v):\n%s", line, err, text)
			}
		}
		if _, err := os.Stat(filepath.Join(dir, "templates/_helpers.tpl")); err != nil {
			t.Error(err)
		}
	}
}

func TestPackagesNeedTheirNotices(t *testing.T) {
	dir := unpacked(t, "tar.gz", "v1.2.3", "countersign-1.2.3-linux-amd64.tar.gz")
	if got, err := os.ReadFile(filepath.Join(dir, docDir, noticesName)); string(got) != "amd64/"+noticesName {
		t.Errorf("the package has the notices %q (%v), want those of its architecture", got, err)
	}

	for _, build := range []string{"amd64", "amd64/pkcs11", "windows/amd64"} {
		dir, _ := stageWithC(t)
		missing := filepath.Join(dir, build, noticesName)
		if err := os.Remove(missing); err != nil {
			t.Fatal(err)
		}
		err := run([]string{
			"-stage", dir, "-out", t.TempDir(), "-format", "", "-pkcs11", "amd64", "-admin", "windows/amd64",
		}, io.Discard)
		if err == nil || !strings.Contains(err.Error(), missing) {
			t.Errorf("without the notices of %s: got %v, want an error that names the file", build, err)
		}
	}
}
