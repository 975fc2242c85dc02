package chaintrial

import (
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"countersign.io/countersign/ca/nameconstraint"
)

// folder holds a sample in the files svid.pem and root.pem, and each certificate of its chain in a numbered file.
type folder struct {
	sample
	path string
}

func (f folder) file(name string) string { return filepath.Join(f.path, name) }

func writeSamples(t *testing.T, samples []sample) (folders []folder) {
	dir := t.TempDir()
	for i, s := range samples {
		f := folder{s, filepath.Join(dir, strconv.Itoa(i))}
		err := errors.Join(os.Mkdir(f.path, 0o700), writePEM(f.file("svid.pem"), s.chain...),
			writePEM(f.file("root.pem"), s.root))
		for n, der := range s.chain {
			err = errors.Join(err, writePEM(f.file(strconv.Itoa(n)), der))
		}
		if err != nil {
			t.Fatalf("cannot write a sample: %v", err)
		}
		folders = append(folders, f)
	}
	return folders
}

func writePEM(path string, certs ...[]byte) error {
	var text []byte
	for _, der := range certs {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
	}
	return os.WriteFile(path, text, 0o600)
}

type realVerifier struct {
	name   string
	verify func(*testing.T, []folder) []error // one verdict for each folder
}

// realVerifiers needs the tools verifiers, rustls and envoy of integration/tools/install.
func realVerifiers(t *testing.T) []realVerifier {
	rustls := filepath.Join(must(os.UserCacheDir()), "countersign/tools/rustls/debug/verify")
	return []realVerifier{
		{"Go", eachAlone(func(_ *testing.T, f folder) error { return verifyByGo(f.root, f.chain) })},
		{nameconstraint.NSS, verifyByNSS},
		{nameconstraint.GnuTLS, eachAlone(verifyByGnuTLS)},
		{nameconstraint.OpenSSL, verifyByOpenSSL},
		{nameconstraint.BoringSSL, verifyByEnvoy},
		{nameconstraint.Java, inOneProcess("java", "../../../../integration/testdata/verifiers/Verify.java")},
		{nameconstraint.Rustls, inOneProcess(rustls)},
	}
}

// run returns the output of a program that must succeed.
func run(t *testing.T, argv ...string) string {
	t.Helper()
	out, err := verdict(t, argv...)
	if err != nil {
		t.Fatalf("%s has failed: %v", argv[0], err)
	}
	return out
}

// verdict returns a program's output, and an error if its exit code is not 0.
func verdict(t *testing.T, argv ...string) (string, error) {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), argv[0], argv[1:]...).CombinedOutput()
	if _, exited := errors.AsType[*exec.ExitError](err); exited {
		return string(out), fmt.Errorf("%w: %s", err, out[max(0, len(out)-300):])
	}
	if err != nil {
		t.Fatalf("cannot run %s: %v. To install it, run: integration/tools/install verifiers rustls", argv[0], err)
	}
	return string(out), nil
}

func eachAlone(verify func(*testing.T, folder) error) func(*testing.T, []folder) []error {
	return func(t *testing.T, folders []folder) (verdicts []error) {
		for _, f := range folders {
			verdicts = append(verdicts, verify(t, f))
		}
		return verdicts
	}
}

// inOneProcess runs a program of integration/testdata/verifiers, which prints a line for each folder.
func inOneProcess(argv ...string) func(*testing.T, []folder) []error {
	return func(t *testing.T, folders []folder) (verdicts []error) {
		for _, f := range folders {
			argv = append(argv, f.path, f.file("root.pem"))
		}
		lines := strings.Split(strings.TrimSpace(run(t, argv...)), "\n")
		if len(lines) != len(folders) {
			t.Fatalf("got %d lines, want one for each of %d certificates: %q", len(lines), len(folders), lines)
		}

		verdicts = make([]error, len(lines))
		for i, line := range lines {
			if line != "ok" {
				verdicts[i] = errors.New(line)
			}
		}
		return verdicts
	}
}

// byRoot groups the folders of each company.
func byRoot(folders []folder) (groups [][]folder) {
	for i, f := range folders {
		if i == 0 || !slices.Equal(f.root, folders[i-1].root) {
			groups = append(groups, nil)
		}
		groups[len(groups)-1] = append(groups[len(groups)-1], f)
	}
	return groups
}

func verifyByGo(root []byte, chain [][]byte) error {
	options := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool()}
	options.Roots.AddCert(must(x509.ParseCertificate(root)))
	for _, der := range chain[1:] {
		options.Intermediates.AddCert(must(x509.ParseCertificate(der)))
	}
	_, err := must(x509.ParseCertificate(chain[0])).Verify(options)
	return err
}

// verifyByOpenSSL runs one process for each company.
func verifyByOpenSSL(t *testing.T, folders []folder) (verdicts []error) {
	for _, group := range byRoot(folders) {
		argv := []string{"openssl", "verify", "-purpose", "sslserver", "-trusted", group[0].file("root.pem")}
		var leaves []string
		for _, f := range group {
			argv, leaves = append(argv, "-untrusted", f.file("svid.pem")), append(leaves, f.file("0"))
		}

		out, failure := verdict(t, append(argv, leaves...)...)
		for _, leaf := range leaves {
			switch {
			case strings.Contains(out, leaf+": OK"):
				verdicts = append(verdicts, nil)
			case strings.Contains(out, leaf+": verification failed"):
				verdicts = append(verdicts, failure)
			default:
				t.Fatalf("got the output %q, want a verdict on %s", out, leaf)
			}
		}
	}
	return verdicts
}

func verifyByGnuTLS(t *testing.T, f folder) error {
	const serverAuth = "1.3.6.1.5.5.7.3.1"
	_, err := verdict(t, "certtool", "--verify", "--verify-purpose", serverAuth,
		"--load-ca-certificate", f.file("root.pem"), "--infile", f.file("svid.pem"))
	return err
}

// verifyByNSS verifies a server's certificate, for which NSS has stricter rules than for a client's.
func verifyByNSS(t *testing.T, folders []folder) (verdicts []error) {
	for _, group := range byRoot(folders) {
		db := "sql:" + group[0].path
		run(t, "certutil", "-A", "-d", db, "-n", "root", "-t", "CT,,", "-a", "-i", group[0].file("root.pem"))

		for _, f := range group {
			argv := []string{"vfychain", "-d", db, "-u", "1"}
			for n := range f.chain {
				argv = append(argv, "-a", f.file(strconv.Itoa(n)))
			}
			_, err := verdict(t, argv...)
			verdicts = append(verdicts, err)
		}
	}
	return verdicts
}
