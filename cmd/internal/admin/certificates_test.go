package admin

import (
	"bytes"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/cmd/internal/admin/client/clienttest"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/input"
)

// Go silently skips a damaged PEM block. A member still starts with such a file and logs a warning, but a command that
// would store the file refuses it.
func TestDamagedCertificates(t *testing.T) {
	path := filepath.Join(t.TempDir(), "roots.pem")
	root := clienttest.RootPEM(t, "one", 10000*time.Hour)
	write := func(text string) {
		t.Helper()
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for name, row := range map[string]struct {
		text    string
		damaged bool
	}{
		"whole":         {root + root, false},
		"joined by cat": {"\ufeff" + strings.TrimSpace(root) + root, false},
		"damaged":       {"\n" + root[1:] + root, true},
	} {
		write(row.text)
		if _, err := input.CertPool("x509pop.ca_file", path); err != nil {
			t.Errorf("%s: a member does not start: %v", name, err)
		}
		var log bytes.Buffer
		input.WarnOfDamage(slog.New(slog.NewTextHandler(&log, nil)), "x509pop.ca_file", path)
		if strings.Contains(log.String(), "line 2:") != row.damaged {
			t.Errorf("%s: the log says %q", name, log.String())
		}
		raw, err := wholeCertificates("--ca-file", path)
		if errors.Is(err, identity.ErrInvalid) != row.damaged || err == nil && string(raw) != root+root {
			t.Errorf("%s: on record: %q, %v", name, raw, err)
		}
	}
	write("nothing")
	if _, err := input.CertPool("x509pop.ca_file", path); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("a file without certificates: %v", err)
	}
}
