package main

import (
	"bytes"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// Without a tag, 0.3.0 built packages of the version 0.0.0 and the commit's time.
func TestPackagesUpgradeInOrder(t *testing.T) {
	if _, err := exec.LookPath("dpkg"); err != nil {
		t.Skip("dpkg is not installed")
	}
	before := "0"
	for i, given := range []string{"8e56fc6e", "v0.3.0", "0.4.0-dev", "0.4.0-dev", "0.4.0-rc.1", "0.4.0", "0.5.0-dev"} {
		o := options{created: time.Unix(1_700_000_000+int64(i), 0).UTC()}
		o.version = packageVersion(given, o.created)
		next := o.version + "-" + o.revision()
		if err := exec.Command("dpkg", "--compare-versions", before, "lt", next).Run(); err != nil {
			t.Errorf("%s does not upgrade to %s: %v", before, next, err)
		}
		before = next
	}
}

func TestPackageVersion(t *testing.T) {
	for described, want := range map[string]string{
		"v1.2.3":                      "1.2.3",
		"1.2.3":                       "1.2.3",
		"0.4.0-dev":                   "0.4.0~dev",
		"v1.2.3-dirty":                "1.2.3+dirty",
		"v1.2.3-rc.1":                 "1.2.3~rc.1",
		"v1.2.3-5-gabc1234":           "1.2.3+5.gabc1234",
		"v1.2.3-rc-1-5-gabc123-dirty": "1.2.3~rc.1+5.gabc123+dirty",
		"some-tag-170-gf090802":       "0.0.0+19700101000100",
		"1234567":                     "0.0.0+19700101000100",
		"dev":                         "0.0.0+19700101000100",
	} {
		if got := packageVersion(described, time.Unix(60, 0).UTC()); got != want {
			t.Errorf("%s: %s, want %s", described, got, want)
		}
	}
}

func stage(t *testing.T) string {
	dir := t.TempDir()
	for _, name := range strings.Fields(`amd64/countersign amd64/countersign-agent arm64/countersign
		amd64/NOTICES.txt amd64/pkcs11/NOTICES.txt arm64/NOTICES.txt darwin/arm64/NOTICES.txt windows/amd64/NOTICES.txt
		darwin/arm64/countersign windows/amd64/countersign.exe
		arm64/countersign-agent man/a.1.gz completions/bash/a completions/zsh/_a completions/fish/a.fish`) {
		path := filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(name), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

func TestSameInputsSameBytes(t *testing.T) {
	var sums [2][]byte
	for i := range sums {
		out := t.TempDir()
		err := run([]string{
			"-stage", stage(t), "-out", out, "-version", "v1.2.3", "-time", "1700000000",
			"-format", "deb rpm tar.gz chart", "-admin", "darwin/arm64",
		}, io.Discard)
		if err != nil {
			t.Fatal(err)
		}
		if sums[i], err = os.ReadFile(filepath.Join(out, "SHA256SUMS")); err != nil {
			t.Fatal(err)
		}
	}
	if !bytes.Equal(sums[0], sums[1]) {
		t.Errorf("two runs differ:\n%s\n%s", sums[0], sums[1])
	}
	for _, name := range strings.Fields(`countersign_1.2.3-1_amd64.deb countersign_1.2.3-1_arm64.deb
		countersign-1.2.3.tgz countersign-1.2.3-darwin-arm64.zip
		countersign-1.2.3-1.x86_64.rpm countersign-1.2.3-1.aarch64.rpm countersign-1.2.3-linux-arm64.tar.gz`) {
		if !bytes.Contains(sums[0], []byte(name)) {
			t.Errorf("no %s in\n%s", name, sums[0])
		}
	}
}

func TestPrereleaseNamesHaveNoTilde(t *testing.T) {
	out := t.TempDir()
	err := run([]string{"-stage", stage(t), "-out", out, "-version", "1.2.3-rc.1", "-arch", "amd64"}, io.Discard)
	if err != nil {
		t.Fatal(err)
	}
	sums, err := os.ReadFile(filepath.Join(out, "SHA256SUMS"))
	if err != nil || bytes.Count(sums, []byte("1.2.3-rc.1")) != 3 || bytes.Contains(sums, []byte("~")) {
		t.Errorf("%v: %s", err, sums)
	}
}

func TestRefusals(t *testing.T) {
	for want, args := range map[string][]string{
		`Build it with "make package"`: {"-stage", t.TempDir()},
		"amd64 or arm64":               {"-stage", stage(t), "-arch", "386"},
		"deb, rpm or tar.gz":           {"-stage", stage(t), "-format", "zip"},
		"darwin/ARCH or windows/ARCH":  {"-stage", stage(t), "-admin", "linux/amd64"},
	} {
		err := run(append(args, "-out", t.TempDir()), io.Discard)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v: %v", args, err)
		}
	}
}
