package memberfiles

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

// examined writes the files and returns the findings about the installation's certificates.
func examined(t *testing.T, c Files, files map[string]string) *Report {
	t.Helper()
	for path, content := range files {
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	r := &Report{Now: time.Now(), Check: "certificates"}
	c.ExamineCertificates(r)
	return r
}

func TestCheckCertificates(t *testing.T) {
	const day = 24 * time.Hour
	fresh, old := rootPEM(t, "fresh", 3650*day), rootPEM(t, "old", 20*day)
	gone := rootPEM(t, "gone", -day)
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
	fresh, old := rootPEM(t, "fresh", 3650*day), rootPEM(t, "old", 20*day)
	gone := rootPEM(t, "gone", -day)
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

// rootPEM returns a certificate that was issued a year ago, and has the given time left.
func rootPEM(t *testing.T, name string, left time.Duration) string {
	t.Helper()
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	c := &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, NotBefore: time.Now().AddDate(-1, 0, 0), NotAfter: time.Now().Add(left),
	}
	der, err := x509.CreateCertificate(rand.Reader, c, c, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
}

func TestServedCertificateIsReportedOnce(t *testing.T) {
	fresh, old, gone := rootPEM(t, "fresh", 9000*time.Hour), rootPEM(t, "old", time.Hour), rootPEM(t, "gone", -1)
	c, file := installation(t, ""), filepath.Join(t.TempDir(), "cert.pem")
	c.Config.VaultAPI.CertFile = file
	for name, row := range map[string]struct{ served, stored, want string }{
		"healthy":              {fresh, fresh + fresh, ""},
		"not renewed":          {old, old, "warning " + file},
		"renewal not loaded":   {old, fresh, "warning member m1"},
		"expired meanwhile":    {gone, fresh, "error member m1"},
		"expired intermediate": {fresh, fresh + gone, "warning " + file},
	} {
		block, _ := pem.Decode([]byte(row.served))
		leaf, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			t.Fatal(err)
		}
		x := examined(t, c, map[string]string{file: row.stored})
		c.ExamineServed(x, "vault_api.listen", file, leaf)
		got := ""
		for _, f := range x.Findings {
			got += f.Severity + " " + f.Where
		}
		if got != row.want {
			t.Errorf("%s: found %q, want %q", name, got, row.want)
		}
	}
}

func TestShortSVIDIsReportedOnlyWhenOverdue(t *testing.T) {
	signed := time.Now()
	leaf := &x509.Certificate{NotBefore: signed.Add(-10 * time.Second), NotAfter: signed.Add(5 * time.Second)}
	for age, want := range map[time.Duration]int{3 * time.Second: 0, 4500 * time.Millisecond: 1} {
		x := Report{Now: signed.Add(age)}
		installation(t, "").ExamineServed(&x, "listen", "", leaf)
		if len(x.Findings) != want {
			t.Errorf("after %s: found %v, want %d findings", age, x.Findings, want)
		}
	}
}
