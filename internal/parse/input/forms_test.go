package input

import (
	"bytes"
	"crypto/x509"
	"encoding/json"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/internal/parse/textfile/textfiletest"
)

func save(t *testing.T, raw []byte) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, raw, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestFilesInEveryForm(t *testing.T) {
	a, b := authority(t, true), authority(t, true)
	for _, text := range []string{pemOf("CERTIFICATE", a, b), spiffeOf(t, a, b) + "\n"} {
		for form, raw := range textfiletest.Forms(text) {
			var log bytes.Buffer
			path := save(t, raw)
			WarnOfDamage(slog.New(slog.NewTextHandler(&log, nil)), "bundle_file", path)
			if roots, err := ReadBundle(path); err != nil || len(roots) != 2 || log.Len() > 0 {
				t.Errorf("a bundle, %s: %d roots, %v %s", form, len(roots), err, &log)
			}
		}
	}
	for form, raw := range textfiletest.Forms("{\n  \"keys\": []\n}\n") {
		got, err := ReadJSON(save(t, raw))
		if err != nil || !json.Valid(got) || json.Valid(raw) && !bytes.Equal(got, raw) {
			t.Errorf("a JWKS, %s: %q, %v", form, got, err)
		}
	}
	for form, raw := range textfiletest.Forms("a.b.c\n") {
		if got, err := ReadToken(save(t, raw)); err != nil || string(got) != "a.b.c" {
			t.Errorf("a token, %s: %q, %v", form, got, err)
		}
	}
	if _, err := ReadJSON(save(t, []byte("\xff\xfe{"))); err == nil || !strings.Contains(err.Error(), "UTF-16") {
		t.Errorf("half of UTF-16: %v", err)
	}
	unmarked := []byte("{\x00}\x00")
	_, jsonErr := ReadJSON(save(t, unmarked))
	_, tokenErr := ReadToken(save(t, unmarked))
	_, bundleErr := ParseRoots(unmarked)
	for reader, err := range map[string]error{"ReadJSON": jsonErr, "ReadToken": tokenErr, "ParseRoots": bundleErr} {
		if err == nil || !strings.Contains(err.Error(), "UTF-16 without a byte-order mark") {
			t.Errorf("%s: %v, want an error that names the encoding", reader, err)
		}
	}
}

func TestOutOfDate(t *testing.T) {
	now := time.Now()
	old, good := &x509.Certificate{NotAfter: now.Add(-time.Hour)}, &x509.Certificate{NotAfter: now.Add(time.Hour)}
	for name, row := range map[string]struct {
		certs       []*x509.Certificate
		chain, want bool
	}{
		"an expired leaf":  {[]*x509.Certificate{old, good}, true, true},
		"a good leaf":      {[]*x509.Certificate{good, old}, true, false},
		"one expired root": {[]*x509.Certificate{old, good, old}, false, false},
		"all roots":        {[]*x509.Certificate{old, old}, false, true},
	} {
		if err := outOfDate(row.certs, row.chain, now); (err != nil) != row.want {
			t.Errorf("%s: %v", name, err)
		}
	}
}
