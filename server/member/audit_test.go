package member

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/config"
)

// At least one sink must be required.
func TestAuditOutputs(t *testing.T) {
	syslog := &config.AuditSyslog{Address: "logs.example.org:6514"}
	for name, tc := range map[string]struct {
		c    config.Audit
		want string // names and whether required
	}{
		"files alone": {config.Audit{File: &config.AuditFile{}}, ""},
		"files and all": {
			config.Audit{File: &config.AuditFile{}, Stdout: true, Syslog: syslog},
			"stdout false, syslog logs.example.org:6514 false",
		},
		"a required collector": {
			config.Audit{File: &config.AuditFile{}, Syslog: &config.AuditSyslog{Address: "x:1", Required: true}},
			"syslog x:1 true",
		},
		"stdout alone": {config.Audit{File: &config.AuditFile{Off: true}, Stdout: true}, "stdout true"},
		"no files, stdout and a collector": {
			config.Audit{File: &config.AuditFile{Off: true}, Stdout: true, Syslog: syslog},
			"stdout false, syslog logs.example.org:6514 true",
		},
	} {
		out, err := auditOutputs(&tc.c, "ca-1")
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		var got []string
		for _, o := range out {
			got = append(got, fmt.Sprintf("%s %t", o.Name, o.Required))
		}
		if strings.Join(got, ", ") != tc.want {
			t.Errorf("%s: %v, want %s", name, got, tc.want)
		}
	}
	junk := filepath.Join(t.TempDir(), "junk")
	if err := os.WriteFile(junk, []byte("junk"), 0o600); err != nil {
		t.Fatal(err)
	}
	for name, s := range map[string]config.AuditSyslog{
		"no file":          {Address: "x:1", CAFile: junk + "-absent"},
		"no certificate":   {Address: "x:1", CAFile: junk},
		"no key pair":      {Address: "x:1", CertFile: junk, KeyFile: junk},
		"no host and port": {Address: "x"},
	} {
		if _, err := auditOutputs(&config.Audit{File: &config.AuditFile{}, Syslog: &s}, "ca-1"); err == nil {
			t.Errorf("%s: no error", name)
		}
	}
}
