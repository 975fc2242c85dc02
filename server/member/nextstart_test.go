package member

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestSettingsOnDiskAreChecked(t *testing.T) {
	c := testConfig(t)
	dir := filepath.Dir(c.DataDir)
	file := filepath.Join(dir, "server.yaml")
	if err := openClose(t, c); err != nil { // a first start would stop, because the file is missing
		t.Fatal(err)
	}
	m, _, _ := startMember(t, c, func(m *member) { m.configPath = file })
	if got := m.findings(t, "next-start"); !strings.Contains(got, "no such file") {
		t.Errorf("without the file, check reports %q, want a warning", got)
	}

	common := fmt.Sprintf("version: 1\ntrust_domain: example.org\nname: ca-1\nlisten: %s\nhealth: %s\n"+
		"data_dir: %s\nadmin_socket: %s\n", c.Listen, c.Health, c.DataDir, c.AdminSocket)
	sameKey, newKey := "seal: {key: '"+c.Seal.Key+"'}\n", filepath.Join(dir, "new-key")
	for name, edit := range map[string]struct{ settings, want string }{
		"unchanged":       {sameKey, ""},
		"a harmless edit": {sameKey + "log: {level: debug}\n", ""},
		"a planned key":   {"seal: {key: 'file:" + newKey + "', old_keys: ['" + c.Seal.Key + "']}\n", ""},
		"a typo":          {sameKey + "bakup: {}\n", "line 9"},
		"a pasted key":    {"seal: {key: s3cret}\n", "line 8"},
		"a missing key":   {"seal: {key: 'file:" + newKey + "'}\n", "seal.key"},
		"a PIN":           {"seal: {key: 'pkcs11:token=a;object=b?pin-value=s3cret'}\n", "line 8"},
		"a missing token": {
			"seal: {key: 'transit:a/b', vault: {address: 'https://127.0.0.1:1', token_file: " + newKey + "}}\n",
			"seal.vault",
		},
	} {
		if err := os.WriteFile(file, []byte(common+edit.settings), 0o600); err != nil {
			t.Fatal(err)
		}

		got := m.findings(t, "next-start")
		if (got == "") != (edit.want == "") || !strings.Contains(got, edit.want) || strings.Contains(got, "s3cret") {
			t.Errorf("%s: check reports %q, want %q and no secret", name, got, edit.want)
		}
	}

	moved := strings.Replace(common, "data_dir: "+c.DataDir, "data_dir: "+filepath.Join(dir, "empty"), 1)
	if err := os.WriteFile(file, []byte(moved+sameKey), 0o600); err != nil {
		t.Fatal(err)
	}
	if got := m.findings(t, "next-start"); !strings.Contains(got, "does not hold this member's data") {
		t.Errorf("with an empty data_dir, check reports %q, want a warning", got)
	}

	if exists(newKey) {
		t.Error("the check has created the planned key")
	}
}
