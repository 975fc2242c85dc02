//go:build integration

package consumers

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestConsumerStep starts members below certificates that step has made, by its defaults and as
// docs/operate/upstream-ca.md says.
func TestConsumerStep(t *testing.T) {
	harness.Slow(t)
	harness.NeedPrograms(t, "step")
	harness.TypesManual(t)
	w := newConsumerWorld(t)
	r := w.recipes("../operate/upstream-ca.md")
	// upstream runs a script in a new directory, and returns the settings of a member below the resulting files.
	upstream := func(script string) (settings, dir string) {
		dir = t.TempDir()
		harness.WriteFile(t, filepath.Join(dir, "ca.tpl"), []byte(r.block("step-ca", "text")))
		harness.WriteFile(t, filepath.Join(dir, "password"), []byte("a password"))
		_, err := subjectShell(w, "cd "+dir+"\n"+script)
		w.Must(err)
		return fmt.Sprintf("ca: {upstream: {disk: {cert_file: %s/ca.pem, key_file: %[1]s/key.pem, "+
			"roots_file: %[1]s/roots.pem}}}\n", dir), dir
	}

	const defaults = "step certificate create Root roots.pem root.key --profile root-ca --no-password --insecure\n" +
		"step certificate create CA ca.pem key.pem --ca roots.pem --ca-key root.key --no-password --insecure "
	for _, intermediate := range []string{"--profile intermediate-ca", "--template ca.tpl --set length=2"} {
		settings, _ := upstream(defaults + intermediate)
		place, log := harness.NewPlace(t, "a", ""), harness.NewLines()
		place.AllowNewCA(t, settings)
		_, err := place.Cluster.Start("member", nil, log, filepath.Join(harness.Bin, "countersign"),
			"server", "run", "-c", filepath.Join(place.Member.Dir, "server.yaml"))
		w.Must(err)
		log.Wait(t, w.Ctx, "the rejection and its cure", func(lines []string) bool {
			return strings.Contains(strings.Join(lines, "\n"), "docs/operate/upstream-ca.md#step-ca")
		})
	}

	settings, dir := upstream(r.block("step-ca", "sh"))
	harness.NewWorld(t, 1, settings).MustAdmin("x509", "mint", "--id", w.IDOf("web"), "--write", dir+"/web")
	_, err := subjectShell(w, "cd "+dir+"; step certificate verify web/svid.pem --roots roots.pem\n"+
		"openssl verify -CAfile roots.pem -untrusted web/svid.pem web/svid.pem")
	w.Must(err)
}
