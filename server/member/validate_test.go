package member

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/config"
)

// treeOf returns the mode and the time of the last change of everything below dir.
func treeOf(t *testing.T, dir string) map[string]string {
	t.Helper()
	tree := map[string]string{}
	if err := filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err == nil {
			tree[path] = fmt.Sprint(info.Mode(), info.ModTime())
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
	return tree
}

func TestPreflightAndTheStartAgree(t *testing.T) {
	type server = config.Server
	newKey := func(c *server, dir, old string) {
		c.Seal.Key, c.Seal.OldKeys = "file:"+dir+"/new", []string{"file:" + dir + "/" + old}
	}
	for name, tt := range map[string]struct {
		hasData bool
		edit    func(c *server, dir string)
		fault   string
	}{
		"a first start":           {false, func(*server, string) {}, ""},
		"a restart":               {true, func(*server, string) {}, ""},
		"a new key":               {true, func(c *server, dir string) { newKey(c, dir, "kek") }, ""},
		"a misspelled old key":    {true, func(c *server, dir string) { newKey(c, dir, "kekk") }, "kekk"},
		"a lost key":              {true, func(c *server, _ string) { c.Seal.Key += "k" }, "Restore the key file"},
		"another name":            {true, func(c *server, _ string) { c.Name = "b" }, "belongs to member"},
		"an unknown kind of key":  {false, func(c *server, _ string) { c.Seal.Key = "vault:a/b" }, "unknown key type"},
		"transit without Vault":   {false, func(c *server, _ string) { c.Seal.Key = "transit:a/b" }, "seal.vault"},
		"a key without a parent":  {false, func(c *server, _ string) { c.Seal.Key += "/a" }, "parent directory"},
		"data without a parent":   {false, func(c *server, _ string) { c.DataDir += "/a" }, "parent directory"},
		"audit without a parent":  {false, func(c *server, _ string) { c.Audit.File.Dir += "/a" }, "parent directory"},
		"a loose audit directory": {false, func(c *server, dir string) { c.Audit.File.Dir = dir + "/open" }, "chmod"},
		"audit in data_dir":       {false, func(c *server, _ string) { c.Audit.File.Dir = c.DataDir }, "already uses"},
		"a socket in data_dir":    {false, func(c *server, _ string) { c.AdminSocket = c.DataDir + "/s" }, "private"},
		"a parent that is created for the socket": {false, func(c *server, dir string) {
			c.AdminSocket, c.Audit.File.Dir = dir+"/run/a/s", dir+"/run/audit"
		}, ""},
		"a link to the future data_dir": {false, func(c *server, dir string) {
			c.Audit.File.Dir = dir + "/link/a"
		}, ""},
		"a loop of links": {false, func(c *server, dir string) {
			c.AdminSocket, c.DataDir = dir+"/loop/s", dir+"/loop/a"
		}, "links"},
	} {
		t.Run(name, func(t *testing.T) {
			c := testConfig(t)
			dir := filepath.Dir(c.DataDir)
			if err := errors.Join(os.Mkdir(dir+"/open", 0o755), os.Chmod(dir+"/open", 0o755),
				os.Symlink(filepath.Base(c.DataDir), dir+"/link"), os.Symlink("loop", dir+"/loop")); err != nil {
				t.Fatal(err)
			}
			if tt.hasData {
				d, err := openDataDir(t.Context(), c, nil)
				if err != nil {
					t.Fatal(err)
				}
				d.Close()
			}
			tt.edit(c, dir)
			before := treeOf(t, dir)
			faults, _ := Preflight(t.Context(), c, func(string) error { return nil })
			if (len(faults) == 0) != (tt.fault == "") || !strings.Contains(fmt.Sprint(faults), tt.fault) {
				t.Fatalf("the faults are %v, want %q", faults, tt.fault)
			}
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			log := slog.New(slog.DiscardHandler)
			if tt.fault != "" {
				if err := newMember(c, log).serve(ctx, cancel); fmt.Sprint(err) != faults[0].Error() {
					t.Errorf("the start returned %v, want %v", err, faults[0])
				}
			}
			if after := treeOf(t, dir); !maps.Equal(before, after) {
				t.Errorf("the files are %v, want them unchanged: %v", after, before)
			}
			// The real steps must do what the dry run has predicted.
			m := newMember(c, log)
			err := m.listen(ctx)
			if err == nil {
				err = allowNewCA(c)
			}
			if err == nil {
				err = m.open(ctx)
			}
			if err = errors.Join(err, m.close()); (err == nil) != (tt.fault == "") {
				t.Errorf("without the validation the start returned %v, want the fault %q", err, tt.fault)
			}
		})
	}
}

func TestPreflightTakesNoLockAndCallsNoVault(t *testing.T) {
	vault := httptest.NewUnstartedServer(http.NotFoundHandler())
	vault.Config.ConnState = func(_ net.Conn, state http.ConnState) {
		t.Errorf("Vault has a connection in the state %v, want none", state)
	}
	vault.StartTLS()
	defer vault.Close()
	token := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(token, []byte("token"), 0o600); err != nil {
		t.Fatal(err)
	}
	c := testConfig(t, fmt.Sprintf("ca: {upstream: {vault: {address: %q, token_file: %q}}}", vault.URL, token))
	locked, err := openDataDir(t.Context(), c, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer locked.Close()
	c.Seal.Key, c.Backup.Key, c.Seal.Vault = "transit:a/seal", "transit:a/backup", &c.CA.Upstream.Vault.Vault
	if faults, doubts := Preflight(t.Context(), c, func(string) error { return nil }); len(faults)+len(doubts) > 0 {
		t.Errorf("got the faults %v and the doubts %v, want none", faults, doubts)
	}
}

func TestPreflightDoubtsAnAddressOfAnotherMachine(t *testing.T) {
	for address, want := range map[string]bool{"203.0.113.9:1": true, "127.0.0.2:1": false, ":1": false, "": false} {
		if err := preflightAddress(address); (err != nil) != want {
			t.Errorf("%q: got %v, want an error: %t", address, err, want)
		}
	}
}
