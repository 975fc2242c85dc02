//go:build integration

package consumers

import (
	"fmt"
	"regexp"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestConsumerOfflineRoot follows docs/operate/offline-root.md. OpenSSL then verifies an SVID with each depth that the
// recipes for servers give, below the longest chain that members accept.
func TestConsumerOfflineRoot(t *testing.T) {
	harness.TypesManual(t)
	w := newConsumerWorld(t)
	r, dir := w.recipes("../operate/offline-root.md"), t.TempDir()
	run := func(script string) {
		t.Helper()
		_, err := subjectShell(w, "cd "+dir+"\n"+script)
		w.Must(err)
	}

	const newCA = "openssl req -x509 -nodes -days 3650 -newkey ec -pkeyopt ec_paramgen_curve:"
	run(newCA + "P-256 -subj /CN=root -keyout root.key -out roots.pem; cp roots.pem top.pem; : > chain.pem")
	for tier := range 7 {
		run(fmt.Sprintf("%sP-256 -subj /CN=tier%d -CA roots.pem -CAkey root.key -keyout next.key -out next.pem\n"+
			"cat next.pem >> chain.pem; mv next.pem roots.pem; mv next.key root.key", newCA, tier))
	}
	run(r.block("Create the request", "sh"))
	run(r.block("Sign the request", "sh"))

	// The company's list also has a root that Go cannot read.
	run(newCA + "brainpoolP256r1 -subj /CN=odd -keyout odd.key -out odd.pem")
	run("cat chain.pem >> ca.pem; cat odd.pem top.pem > roots.pem")
	settings := fmt.Sprintf("ca: {upstream: {disk: {cert_file: %s/ca.pem, key_file: %[1]s/key.pem, "+
		"roots_file: %[1]s/roots.pem}}}\n", dir)
	harness.NewWorld(t, 1, settings).MustAdmin("x509", "mint", "--id", w.IDOf("web"), "--write", dir+"/web")
	run("cmp top.pem web/bundle.pem")

	for _, page := range []string{"proxies.md", "servers.md"} {
		depths := regexp.MustCompile(`(?i)depth[ =]+(\d+)`).FindAllStringSubmatch(w.recipes(page).text, -1)
		if len(depths) == 0 {
			t.Errorf("%s gives no depth of verification, want at least one", page)
		}
		for _, depth := range depths {
			run("openssl verify -verify_depth " + depth[1] + " -CAfile top.pem -untrusted web/svid.pem web/svid.pem")
		}
	}
}
