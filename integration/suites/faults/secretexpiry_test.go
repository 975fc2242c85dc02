//go:build integration

package faults

import (
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestSecretNearsItsExpiry moves a member's clock 25 days into the life of a secret that lasts 30.
func TestSecretNearsItsExpiry(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	w := newAway(t, 1, "")
	m, value := w.Members[0], filepath.Join(w.Dir, "value")
	harness.WriteFile(t, value, []byte("s3cret"))
	w.MustAdmin("secret", "policy", "set", "shop/", "--id", harness.ClientID, "--can", "read")
	for name, ttl := range map[string]string{"shop/month": "720h", "shop/year": "8760h", "nobody/reads": "720h"} {
		w.MustAdmin("secret", "put", name, "--file", value, "--ttl", ttl)
	}
	awaitGauge := func(n int) {
		w.Eventually("the gauge", func() error {
			resp, err := http.Get("http://" + m.Health + "/metrics")
			if err != nil {
				return err
			}
			defer resp.Body.Close()
			raw, err := io.ReadAll(resp.Body)
			got := regexp.MustCompile(`countersign_secrets_expiring{lifetime="long"} \d+`).Find(raw)
			if err == nil && !strings.HasSuffix(string(got), fmt.Sprint(" ", n)) {
				return fmt.Errorf("got %q, want %d", got, n)
			}
			return err
		})
	}
	awaitGauge(0)
	harness.WriteFile(t, filepath.Join(m.Dir, "clock"), []byte("600h"))
	awaitGauge(1)

	check := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, "countersign"), "check", "--socket", m.Socket)
	raw, err := check.CombinedOutput()
	t.Logf("%s", raw)
	got := strings.Join(strings.Fields(string(raw)), " ")
	others := strings.Contains(got, "shop/year") || strings.Contains(got, "nobody/reads")
	if others || !regexp.MustCompile(`warning \[secrets\] secret shop/month .*expires in 5 days`).MatchString(got) {
		t.Errorf("check ended with %v and the output above, want a warning about shop/month and no other", err)
	}
}
