package hsmtest

import (
	_ "embed"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

//go:embed testdata/nonce.c
var nonceSource []byte

// OwnNonce makes the token behave like an HSM that generates its own AES-GCM nonces, by building a C module that wraps
// SoftHSM. tells selects how the module returns the nonce:
//
//	written    over the caller's, which must be zeros: AWS CloudHSM
//	appended   to the ciphertext, whatever it is given: a Thales Luna in FIPS mode
//	prepended  to the ciphertext, and it must be given none
//	silent     not at all
//	zeros      it takes the zeros that it is given for the nonce, and nothing else
//
// The test is skipped where there is no C compiler.
func (t Token) OwnNonce(tb testing.TB, tells string) Token {
	tb.Helper()
	cc := os.Getenv("CC")
	if cc == "" {
		cc = "cc"
	}
	if _, err := exec.LookPath(cc); err != nil {
		tb.Skipf("no C compiler to build a PKCS#11 module with: %v", err)
	}
	headers, err := exec.Command("go", "list", "-m", "-f", "{{.Dir}}", "github.com/miekg/pkcs11").Output()
	if err != nil {
		tb.Fatalf("looking for the headers of PKCS#11: %v", err)
	}
	dir := tb.TempDir()
	source := filepath.Join(dir, "nonce.c")
	if err := os.WriteFile(source, nonceSource, 0o600); err != nil {
		tb.Fatal(err)
	}
	module := t.Module
	t.Module = filepath.Join(dir, tells+".so")
	out, err := exec.Command(cc, "-shared", "-fPIC", "-w", "-I", strings.TrimSpace(string(headers)),
		"-DTELLS="+tells, `-DMODULE="`+module+`"`, "-o", t.Module, source, "-ldl").CombinedOutput()
	if err != nil {
		tb.Fatalf("building a PKCS#11 module: %v: %s", err, out)
	}
	return t
}
