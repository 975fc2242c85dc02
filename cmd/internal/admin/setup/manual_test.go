package setup

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"countersign.io/countersign/config"
)

// The guide tells its reader to put the collector's settings below the line "audit:" that init has written.
func TestAuditGuideFitsTheFileOfInit(t *testing.T) {
	page, err := os.ReadFile("../../../../docs/admin/audit.md")
	if err != nil {
		t.Fatal(err)
	}
	block := regexp.MustCompile("two lines directly below.*\n\n```yaml\naudit:\n(.*\n.*\n)```").FindSubmatch(page)
	if block == nil {
		t.Fatal("the guide does not say which lines to put below audit:")
	}
	settings := "\naudit:\n" + string(block[1])

	a := Answers{Dir: t.TempDir(), DataDir: t.TempDir()}
	if out, err := typing(t.Context(), a, "first", "example.org", "ca-1.example.org", "none"); err != nil {
		t.Fatalf("init failed: %v: %s", err, out)
	}
	written, err := os.ReadFile(a.service().file)
	if err != nil {
		t.Fatal(err)
	}

	c, err := config.ParseServer("server.yaml", []byte(strings.Replace(string(written), "\naudit:\n", settings, 1)))
	if err != nil {
		t.Fatalf("the file is invalid after the guide's edit: %v", err)
	}
	if c.Audit.Syslog == nil || c.Audit.Syslog.Address != "siem.example.org:6514" || !c.Audit.File.Compress {
		t.Errorf("audit = %+v, want the guide's collector and the compression that init turns on", c.Audit)
	}

	if _, err := config.ParseServer("server.yaml", append(written, settings...)); err == nil {
		t.Error("a second audit section was accepted, want an error")
	}
}
