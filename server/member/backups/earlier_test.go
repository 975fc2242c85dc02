package backups

import (
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"

	"countersign.io/countersign/config"
	"countersign.io/countersign/server/cluster/backup/bucket/standin"
)

func TestFindAnyTellsMissingFromUnreadable(t *testing.T) {
	s, dir := standin.New(t), t.TempDir()
	proxy := httptest.NewTLSServer(http.NotFoundHandler()) // it has the same certificate
	defer proxy.Close()
	page := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = w.Write([]byte("<html><body>Down for maintenance</body></html>"))
	}))
	defer page.Close()
	credentials, absent := filepath.Join(dir, "credentials"), filepath.Join(dir, "absent")
	text := "aws_access_key_id=" + standin.ID + "\naws_secret_access_key=x\n"
	if err := os.WriteFile(credentials, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	bucketAt := func(name, endpoint string) string { return "s3://" + name + "?region=eu-1&endpoint=" + endpoint }
	existing := bucketAt(standin.Name, s.URL)

	for name, row := range map[string]struct {
		dir, credentials, roots string
		unreadable              bool
	}{
		"a missing directory": {dir: absent},
		"a file":              {dir: credentials, unreadable: true},
		"an empty bucket":     {existing, credentials, s.CAFile, false},
		"a missing bucket":    {bucketAt("other", s.URL), credentials, s.CAFile, false},
		"a proxy's 404":       {bucketAt(standin.Name, proxy.URL), credentials, s.CAFile, true},
		"a proxy's own page":  {bucketAt(standin.Name, page.URL), credentials, s.CAFile, true},
		"missing credentials": {existing, absent, s.CAFile, true},
		"missing roots":       {existing, credentials, absent, true},
	} {
		c := &config.Server{
			TrustDomain: "example.org",
			Backup:      config.Backup{Dir: row.dir, CredentialsFile: row.credentials, CAFile: row.roots},
		}
		if found, err := FindAny(t.Context(), c); found != "" || (err != nil) != row.unreadable {
			t.Errorf("%s: FindAny = %q, %v, want no backup, and an error: %t", name, found, err, row.unreadable)
		}
	}
}
