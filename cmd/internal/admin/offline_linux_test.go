package admin

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"countersign.io/countersign/cmd/internal/cli"
)

func TestConfigCheckForeseesTheStart(t *testing.T) {
	for setting, want := range map[string]string{
		"":                                 "",
		"health: 127.0.0.1:8443":           "another setting",
		"seal: {key: 'file:DIR/bad'}":      "exactly 32 raw bytes",
		"seal: {key: 'file:DIR/new'}":      "",
		"seal: {key: 'file:DIR/none/kek'}": "cannot create",

		"vault_api: {listen: ':8200', cert_file: DIR/bad, key_file: DIR/bad}":                "vault_api",
		"tpm: {keys_file: DIR/none}":                                                         "warning:",
		"vault_api: {listen: ':8200', cert_file: DIR/none, key_file: DIR/none}":              "warning:",
		"public: {listen: ':8200', tls: {cert_file: DIR/none, key_file: DIR/none}}":          "warning:",
		"audit: {syslog: {address: 'localhost:1', cert_file: DIR/none, key_file: DIR/none}}": "warning:",
	} {
		dir := t.TempDir()
		conf := fmt.Sprintln("version: 1\ntrust_domain: example.org\nname: m\ndata_dir: DIR/d\nadmin_socket: DIR/s")
		for name, text := range map[string]string{"/s.yaml": conf + setting, "/bad": strings.Repeat("ab", 31)} {
			if err := os.WriteFile(dir+name, []byte(strings.ReplaceAll(text, "DIR", dir)), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		var out strings.Builder
		code := cli.Execute(newRoot(), []string{"config", "check", dir + "/s.yaml"}, &out, &out)
		wantCode := 2
		if want == "" || strings.Contains(setting, "DIR/none") { // it may exist at the real start
			wantCode = 0
		}
		text := out.String()
		if code != wantCode || !strings.Contains(text, want) || (want == "" && strings.Contains(text, "warning:")) {
			t.Errorf("%s: exit %d with %q, want %d with %q", setting, code, text, wantCode, want)
		}
		if files, _ := os.ReadDir(dir); len(files) != 2 {
			t.Errorf("%s: the folder holds %v, want no new file", setting, files)
		}
	}
}
