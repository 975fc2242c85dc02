package check

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/cmd/internal/admin/client/clienttest"
)

// examined writes the files and returns the findings about the installation's certificates.
func examined(t *testing.T, c *localConfig, files map[string]string) *Report {
	t.Helper()
	for path, content := range files {
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	r := &Report{}
	examineCertificates(r, c, time.Now())
	return r
}

func TestCheckCertificates(t *testing.T) {
	const day = 24 * time.Hour
	fresh, old := clienttest.RootPEM(t, "fresh", 3650*day), clienttest.RootPEM(t, "old", 20*day)
	gone := clienttest.RootPEM(t, "gone", -day)
	dir := t.TempDir()
	cert, roots := filepath.Join(dir, "ca.pem"), filepath.Join(dir, "roots.pem")
	c := installation(t,
		"ca: {upstream: {disk: {cert_file: "+cert+", key_file: "+dir+"/key.pem, roots_file: "+roots+"}}}\n")
	for _, row := range []struct {
		cert, roots string
		want        []string
	}{
		{fresh, fresh, nil},
		{fresh, fresh + gone, []string{"warning roots.pem expired"}},
		{fresh, old + fresh, []string{"notice roots.pem expires"}},
		{old, old, []string{"warning ca.pem expires", "warning roots.pem expires"}},
		{fresh, gone[1:] + fresh, []string{"warning roots.pem damaged"}},
	} {
		r := examined(t, c, map[string]string{cert: row.cert, roots: row.roots})
		var got []string
		for _, f := range r.Findings {
			for _, word := range []string{" expired at ", " expires at ", " damaged."} {
				if strings.Contains(f.What, word) && f.Todo != "" && f.Check == "certificates" {
					got = append(got,
						f.Severity+" "+filepath.Base(f.Where)+" "+strings.Trim(strings.Fields(word)[0], "."))
				}
			}
		}
		if !slices.Equal(got, row.want) || len(got) != len(r.Findings) {
			t.Errorf("found %v, want %q", r.Findings, row.want)
		}
	}
	if err := os.Remove(roots); err != nil {
		t.Fatal(err)
	}
	if r := examined(t, c, nil); len(r.Findings) != 0 {
		t.Errorf("without the file, of which the member tells: %v", r.Findings)
	}
}

// The check warns before a member's certificate or trusted roots expire. Otherwise a refused connection would be the
// first sign.
func TestCheckEnds(t *testing.T) {
	const day = 24 * time.Hour
	fresh, old := clienttest.RootPEM(t, "fresh", 3650*day), clienttest.RootPEM(t, "old", 20*day)
	gone := clienttest.RootPEM(t, "gone", -day)
	dir := t.TempDir()
	cert, roots := filepath.Join(dir, "cert.pem"), filepath.Join(dir, "roots.pem")
	c := installation(t,
		"audit: {syslog: {address: 'log:6514', ca_file: "+roots+", cert_file: "+cert+", key_file: "+dir+"/key.pem}}\n")
	for _, row := range []struct {
		cert, roots string
		want        []string
	}{
		{fresh, fresh, nil},
		{fresh + gone, gone + old + fresh, nil}, // the member's own is the first, and one root is enough
		{old + fresh, fresh, []string{"warning audit.syslog.cert_file"}},
		{gone, old + gone, []string{"warning audit.syslog.ca_file", "error audit.syslog.cert_file"}},
		{fresh, gone, []string{"error audit.syslog.ca_file"}},
	} {
		r := examined(t, c, map[string]string{cert: row.cert, roots: row.roots})
		var got []string
		for _, f := range r.Findings {
			what, setting, _ := strings.Cut(strings.TrimSuffix(f.What, ")"), " (")
			if f.Todo != "" && strings.Contains(what, "expire") {
				got = append(got, f.Severity+" "+setting)
			}
		}
		if !slices.Equal(got, row.want) || len(got) != len(r.Findings) {
			t.Errorf("found %v, want %q", r.Findings, row.want)
		}
	}
}
