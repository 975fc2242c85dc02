package typed

import (
	"fmt"
	"strings"
	"testing"
)

// rows checks pairs of a text and its value, or a part of its error after "!".
func rows[T any](t *testing.T, read func(string) (T, error), pairs ...string) {
	t.Helper()
	for i := 0; i < len(pairs); i += 2 {
		got, err := read(pairs[i])
		why, refused := strings.CutPrefix(pairs[i+1], "!")
		if refused != (err != nil) || refused && !strings.Contains(err.Error(), why) ||
			!refused && fmt.Sprint(got) != pairs[i+1] {
			t.Errorf("%q: %v, %v; want %s", pairs[i], got, err, pairs[i+1])
		}
	}
}

func total(f func(string) string) func(string) (string, error) {
	return func(s string) (string, error) { return f(s), nil }
}

func TestNumbers(t *testing.T) {
	rows(t, Number, "7", "7", " 7", "7", "-1", "-1", "3.0", "3", "6.4e7", "64000000", "0x10", "16", "1_000", "1000",
		"07", "7", "0443", "!Write 443", "09", "!Write 9", "7.5", "!whole", "1,000", "!separators",
		"1.000", "!separators", "", "!whole", "NaN", "!whole", "1e99", "!too large",
		"9223372036854775808", "!too large")
	rows(t, Bytes, "1024", "1024", "64MiB", "67108864", "1 gi", "1073741824", "5B", "5", "0x1b", "27",
		"64MB", "!Write 64MiB", "1g", "!Write 1GiB", "big", "!such as 64MiB", "1.5GiB", "!whole", "1XiB", "!such as",
		"-1MiB", "!such as", "9999999TiB", "!too large", "b", "!such as")
	rows(t, Ratio, "0.5", "0.5", "10 %", "0.1", "0,5", "!such as 0.05")
	rows(t, Bool, "Yes", "true", "OFF", "false", "1", "true", "", "!true or false", "enabled", "!true or false")
}

func TestAddress(t *testing.T) {
	rows(t, func(s string) (string, error) { return "", Address(s, "8443") },
		"ca-1:1", "", ":1", "", "[::1]:1", "", "ca-1", "!ca-1:8443", "9000", "!127.0.0.1:9000", "::1", "![::1]:8443",
		"https://ca-1:9/", "!Write ca-1:9", "a:1,b:2", "!ca-1.example.org:8443")
	if err := Address("https://me:secret@ca-1", "1"); err == nil || strings.Contains(err.Error(), "secret") {
		t.Error(err)
	}
}

// TestIDsNeverWiden: a spelling never becomes a whole trust domain or another path, and a rule gets no guessed scheme.
func TestIDsNeverWiden(t *testing.T) {
	rows(t, total(ID), "example.org/Web", "spiffe://example.org/Web",
		"SPIFFE://Example.ORG/Web", "spiffe://example.org/Web",
		"example.org/{k8s:pod-label:App}", "spiffe://example.org/{k8s:pod-label:App}")
	for _, s := range []string{
		"", "web", "/web", "prod/web", "example.org", "example.org/", "*", "./web", "../web", "https://example.org/web",
		"example.org:443/web", "spiffe:/example.org/web", "spiffe://\u212a.org/web",
	} {
		rows(t, total(ID), s, s)
	}
	rows(t, total(WholeID), "example.org/*", "example.org/*", "Spiffe://Example.org/A/*", "spiffe://example.org/A/*")
	rows(t, total(TrustDomain), "Example.org", "example.org", "spiffe://example.org/", "example.org",
		"spiffe://example.org/web", "spiffe://example.org/web", "spiffe://", "spiffe://")
	rows(t, total(Selector), "UNIX:User:Bob", "unix:user:Bob", "K8S:ns", "K8S:ns")
}

func TestNames(t *testing.T) {
	rows(t, Level, "WARNING", "warn", "Info", "info", "verbose", "!expected debug, info, warn or error")
	names := []string{"listen", "name", "x509_ttl", "jwt_ttl", "data_dir"}
	rows(t, total(func(s string) string { return Or(Nearest(s, names)) }),
		"listn", "listen", "nmae", "name", "ttl", "x509_ttl or jwt_ttl", "data_directory", "data_dir", "colour", "")
}

func FuzzValues(f *testing.F) {
	for _, s := range []string{"3600", "64MiB", "0443", "Example.org/web"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		_, _ = Bytes(s)
		_ = Address(s, "1")
		if id := ID(s); ID(id) != id {
			t.Errorf("%q: %q changes again", s, id)
		}
	})
}
