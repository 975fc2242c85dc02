package main

import (
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// stageWithC returns a stage whose program with PKCS#11 is an empty C program.
func stageWithC(t *testing.T, flags ...string) (dir, program string) {
	t.Helper()
	if _, err := exec.LookPath("gcc"); err != nil {
		t.Skip("gcc is not installed")
	}
	dir = stage(t)
	program = filepath.Join(dir, "amd64/pkcs11/countersign")
	gcc := exec.Command("gcc", append(flags, "-x", "c", "-o", program, "-")...)
	gcc.Stdin = strings.NewReader("int main(void) { return 0; }")
	if out, err := gcc.CombinedOutput(); err != nil {
		t.Fatalf("gcc: %v: %s", err, out)
	}
	return dir, program
}

func TestPKCS11PackageHasItsOwnName(t *testing.T) {
	dir, _ := stageWithC(t)
	out := t.TempDir()
	args := []string{"-stage", dir, "-out", out, "-version", "1.2.3", "-arch", "amd64", "-pkcs11", "amd64"}
	if err := run(args, io.Discard); err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]string{
		"countersign_1.2.3-1_amd64.deb":               "",
		"countersign-pkcs11_1.2.3-1_amd64.deb":        "",
		"countersign-pkcs11-1.2.3-linux-amd64.tar.gz": "",
		"countersign-pkcs11-1.2.3-1.x86_64.rpm":       "libc.so.6(GLIBC_2.34)(64bit)", // the header is not compressed
	} {
		data, err := os.ReadFile(filepath.Join(out, name))
		if err != nil || !strings.Contains(string(data), want) {
			t.Errorf("%s: %v, want a file that has %q", name, err, want)
		}
	}
	page, err := os.ReadFile("../../docs/install/linux.md")
	if err != nil || !strings.Contains(string(page), "glibc "+minGlibc) {
		t.Errorf("docs/install/linux.md: %v, want a page that states glibc %s", err, minGlibc)
	}
}

func TestPKCS11ProgramMustFitThePromisedGlibc(t *testing.T) {
	_, program := stageWithC(t)
	if err := checkGlibc(program, "2.1"); err == nil || !strings.Contains(err.Error(), "needs GLIBC_2.") {
		t.Errorf("against glibc 2.1: %v, want a refusal that names the version", err)
	}
	dir, _ := stageWithC(t, "-static")
	err := run([]string{"-stage", dir, "-out", t.TempDir(), "-format", "", "-pkcs11", "amd64"}, io.Discard)
	if err == nil || !strings.Contains(err.Error(), "not linked with glibc") {
		t.Errorf("a static program: %v, want a refusal", err)
	}
	for version, want := range map[string]bool{
		"GLIBC_2.2.5": true, "GLIBC_2.4": true, "GLIBC_2.34": true,
		"GLIBC_2.38": false, "GLIBC_3.0": false, "GLIBC_ABI_DT_RELR": false, "GCC_3.0": false,
	} {
		if got := glibcHas("2.34", version); got != want {
			t.Errorf("glibc 2.34 has %s = %v, want %v", version, got, want)
		}
	}
}
