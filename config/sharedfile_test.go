package config

import (
	"errors"
	"os"
	"reflect"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

// loadPair loads a server.yaml whose own settings begin in line 4. DIR stands for the directory of both files.
func loadPair(t *testing.T, path, own, shared string) (*Server, error) {
	t.Helper()
	dir := t.TempDir()
	own = "version: 1\ntrust_domain: example.org\nshared_file: " + strings.Replace(path, "DIR", dir, 1) + "\n" + own
	for name, text := range map[string]string{"/server.yaml": own, "/shared.yaml": shared} {
		if err := os.WriteFile(dir+name, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return LoadServer(dir + "/server.yaml")
}

func TestSharedFileEqualsItsInlinedSettings(t *testing.T) {
	want, err := ParseServer("inlined", []byte("version: 1\ntrust_domain: example.org\nseal: {key: 'file:/kek'}\n"+
		"audit: {file: {compress: true, keep: 30d}, syslog: {address: 'siem:6514'}}\n"))
	if err != nil {
		t.Fatal(err)
	}

	for _, version := range []string{"", "version: 1\n"} {
		got, err := loadPair(t, "DIR/shared.yaml", "audit: {file: {compress: true}}\nseal:\n",
			version+"seal.key: file:/kek\naudit: {file: {keep: 30d}, syslog: {address: 'siem:6514'}}\n")
		if err != nil {
			t.Fatal(err)
		}
		want.SharedFile, want.dir = got.SharedFile, got.dir
		if !reflect.DeepEqual(got, want) {
			t.Errorf("got the settings %+v, want %+v", got, want)
		}
	}
}

func TestSharedFileFaults(t *testing.T) {
	const file, admins = "DIR/shared.yaml", "admin: {ids: [{id: 'spiffe://example.org/a', role: reader}]}"
	for _, c := range []struct{ path, own, shared, want string }{
		{file, "x509_ttl: 1h", "x509_ttl: 1h", "line 4: x509_ttl is also set in line 1 of "},
		{file, "audit.file.compress: true", "Audit: {file: {compress: no}}", "audit.file.compress is also set"},
		{file, "log: {<<: {level: warn}}", "log: {level: info}", "log.level is also set"},
		{file, admins, admins, "admin.ids is also set"},
		{file, "", "\nx509_ttl: 1s", "shared.yaml: line 2: x509_ttl is 1s"},
		{file, "", "bakup: {}", "shared.yaml: line 1: unknown setting"},
		{file, "", "version: 2\nnew: 1", "shared.yaml: line 1: version 2 is newer"},
		{file, "", "", "shared.yaml is empty. Copy"},
		{file, "name: a", "name: a", "name cannot be shared"},
		{file, "", "shared_file: /other", "shared_file cannot be shared"},
		{"DIR/missing", "", "", "no such file"},
		{"DIR", "", "", "not a regular file"},
		{"shared.yaml", "", "", "expected an absolute path"},
		{"", "", "", "shared_file is empty"},
	} {
		_, err := loadPair(t, c.path, c.own, c.shared)
		// Callers take os.ErrNotExist to mean that there is no server.yaml.
		if !errors.Is(err, identity.ErrInvalid) || errors.Is(err, os.ErrNotExist) ||
			!strings.Contains(err.Error(), c.want) || strings.Count(err.Error(), "\n") != 1 {
			t.Errorf("%q with %q: got %v, want only the fault %q", c.own, c.shared, err, c.want)
		}
	}
}
