package certfile

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"math/big"
	"strings"
	"testing"
	"time"

	"golang.org/x/text/encoding/unicode"
)

func certificates(t testing.TB, n int) (out []string) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	for i := range n {
		c := &x509.Certificate{
			SerialNumber: big.NewInt(int64(i + 1)), Subject: pkix.Name{CommonName: fmt.Sprint("root ", i+1)},
			NotAfter: time.Now().Add(time.Hour), IsCA: true, BasicConstraintsValid: true,
		}
		der, err := x509.CreateCertificate(rand.Reader, c, c, key.Public(), key)
		if err != nil {
			t.Fatal(err)
		}
		out = append(out, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})))
	}
	return out
}

func TestCleanReadsWhatPeopleMake(t *testing.T) {
	c := certificates(t, 3)
	whole := strings.Join(c, "")
	utf16, err := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().
		String(strings.ReplaceAll(whole, "\n", "\r\n"))
	if err != nil {
		t.Fatal(err)
	}
	for name, text := range map[string]string{
		"as it should be":    whole,
		"joined by cat":      strings.TrimSpace(c[0]) + strings.TrimSpace(c[1]) + c[2],
		"joined by a blank":  strings.TrimSpace(c[0]) + " " + c[1] + c[2],
		"a byte-order mark":  "\ufeff" + whole,
		"UTF-16":             utf16,
		"lines of Windows":   strings.ReplaceAll(whole, "\n", "\r\n"),
		"lines of old Macs":  strings.ReplaceAll(whole, "\n", "\r"),
		"indented":           "  " + strings.ReplaceAll(whole, "\n", "\n\t"),
		"comments":           "# the first\n" + c[0] + "subject=CN = root 2\n" + c[1] + c[2] + "the end",
		"one is a comment":   "# " + strings.ReplaceAll(strings.TrimSpace(c[0]), "\n", "\n# ") + "\n" + whole,
		"a key between them": c[0] + "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----" + c[1] + c[2],
	} {
		if got, err := Clean([]byte(text)); err != nil || string(got) != whole {
			t.Errorf("%s: %d certificates, %v", name, bytes.Count(got, []byte("BEGIN")), err)
		}
	}
}

func TestCleanNamesTheLine(t *testing.T) {
	c := certificates(t, 3)
	lines := strings.Count(c[0], "\n")
	second := strings.SplitAfter(c[1], "\n")
	for name, row := range map[string]struct {
		second   string
		line     int // from the second certificate's first
		passable bool
	}{
		"without BEGIN":              {strings.Join(second[1:], ""), len(second) - 3, true},
		"without END":                {strings.Join(second[:len(second)-2], ""), 0, true},
		"a line is missing":          {strings.Join(append(second[:2:2], second[3:]...), ""), 0, false},
		"a dash is missing":          {c[1][1:], 0, true},
		"a dash too few at END":      {strings.Replace(c[1], "-----END", "----END", 1), 0, true},
		"dashes of a word processor": {strings.ReplaceAll(c[1], "-----", "\u2013\u2013-"), 0, true},
	} {
		got, err := Clean([]byte("\n" + c[0] + row.second + c[2]))
		if want := fmt.Sprintf("line %d:", 2+lines+row.line); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v: want %s", name, err, want)
		}
		if string(got) != c[0]+c[2] {
			t.Errorf("%s: the other two are not returned", name)
		}
		if blocks, err := Passing(Blocks([]byte(c[0] + row.second + c[2]))); len(blocks) != 2 ||
			(err == nil) != row.passable {
			t.Errorf("%s: of a file in use %d, %v", name, len(blocks), err)
		}
		want := x509.NewCertPool()
		want.AppendCertsFromPEM([]byte(c[0] + c[2]))
		if pool, err := Pool([]byte(c[0] + row.second + c[2])); err != nil || !pool.Equal(want) {
			t.Errorf("%s: the pool of a file in use: %v", name, err)
		}
		if _, err := Pool([]byte(row.second)); err == nil {
			t.Errorf("%s: a pool of nothing else", name)
		}
	}
	// Damage at the end means that the file is truncated or still being written.
	if blocks, err := Passing(Blocks([]byte(c[0] + c[1][:200]))); len(blocks) != 1 || err == nil {
		t.Errorf("cut off: %d, %v", len(blocks), err)
	}
}

// A chain that lacks a certificate is still served. If the leaf is missing, the error locates the damage.
func TestKeyPair(t *testing.T) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		t.Fatal(err)
	}
	secret := []byte("\ufeff" + string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})))
	tmpl := &x509.Certificate{SerialNumber: big.NewInt(1), NotAfter: time.Now().Add(time.Hour)}
	if der, err = x509.CreateCertificate(rand.Reader, tmpl, tmpl, key.Public(), key); err != nil {
		t.Fatal(err)
	}
	own, c := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})), certificates(t, 2)
	damaged := c[0][1:]
	if pair, err := KeyPair([]byte(strings.TrimSpace(own)+c[1]), secret); err != nil || len(pair.Certificate) != 2 {
		t.Errorf("%d certificates, %v", len(pair.Certificate), err)
	}
	if pair, err := KeyPair([]byte(own+damaged+c[1]), secret); err != nil || len(pair.Certificate) != 2 {
		t.Errorf("without one of the chain: %d certificates, %v", len(pair.Certificate), err)
	}
	for _, text := range []string{own[1:] + c[1], own[1:]} {
		if _, err := KeyPair([]byte(text), secret); err == nil || !strings.Contains(err.Error(), "line 1:") {
			t.Errorf("without its own: %v", err)
		}
	}
	if _, err := KeyPair([]byte(c[1]), secret); err == nil {
		t.Error("another's certificate")
	}
}

// Systems' bundles have certificates that Go does not parse, such as those with a negative serial number.
func TestPoolLeavesOutWhatGoDoesNotKnow(t *testing.T) {
	strange := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: []byte{0x30, 3, 2, 1, 0xff}}))
	c := certificates(t, 1)[0]
	if pool, err := Pool([]byte(strange + c)); err != nil || pool.Equal(x509.NewCertPool()) {
		t.Errorf("%v", err)
	}
	for _, text := range []string{"", "hello", strange} {
		if _, err := Pool([]byte(text)); err == nil {
			t.Errorf("a pool of %q", text)
		}
	}
}

func FuzzClean(f *testing.F) {
	c := certificates(f, 2)
	f.Add([]byte(c[0] + c[1]))
	f.Add([]byte("\ufeff" + strings.TrimSpace(c[0]) + c[1]))
	f.Add([]byte(c[0][:100] + c[1]))
	f.Fuzz(func(t *testing.T, raw []byte) {
		once, _ := Clean(raw)
		if twice, err := Clean(once); err != nil && len(once) > 0 || !bytes.Equal(once, twice) {
			t.Errorf("%v: %q is not what it is made of: %q", err, twice, once)
		}
	})
}

func TestFollowerKeepsItsClientUntilTheRootsChange(t *testing.T) {
	roots, text, builds := certificates(t, 2), "", 0
	f := Follower[int]{
		Load:  func() (*x509.CertPool, error) { return Pool([]byte(text)) },
		Build: func(*x509.CertPool) (int, error) { builds++; return builds, nil },
	}
	if _, err := f.Get(); err == nil {
		t.Error("an empty file gave a client")
	}
	for i, step := range []struct {
		text string
		want int
	}{{roots[0], 1}, {roots[0], 1}, {roots[1][:100], 1}, {roots[1], 2}} {
		text = step.text
		if got, err := f.Get(); got != step.want || err != nil {
			t.Errorf("step %d: client %d, %v: want %d", i, got, err, step.want)
		}
	}
}
