//go:build integration

package consumers

import (
	"fmt"
	"syscall"
	"testing"

	"sigs.k8s.io/yaml"

	"countersign.io/countersign/integration/internal/harness"
)

// injectorExits returns the guide's value for Vault's chart. The chart passes it to the injector, which writes it into
// each Agent's configuration as template_config.exit_on_retry_failure. Neither of those runs here.
func injectorExits(t *testing.T) bool {
	var values map[string]map[string]map[string]map[string]bool
	if err := yaml.Unmarshal([]byte(blockAfter(t, vaultGuide, "to Vault's own chart")), &values); err != nil {
		t.Fatal(err)
	}

	exits, isSet := values["injector"]["agentDefaults"]["templateConfig"]["exitOnRetryFailure"]
	return exits || !isSet
}

// TestVaultAgentInOutage stops the API server under a Vault Agent with the guide's setting, and one with the injector's
// default. Both give up a read after one retry instead of twelve, which would take minutes.
func TestVaultAgentInOutage(t *testing.T) {
	harness.Slow(t, "kubernetes", "kubeapi")
	m := newVaultMove(t)
	m.host.pointAt(m.port)
	m.shell.OK(`printf '{"password": "first"}' | countersign secret put vault/secret/shop/db`)
	m.MustAdmin("secret", "policy", "set", "vault/secret/shop/", "--id", "spiffe://example.org/ns/shop/sa/web",
		"--can", "read")

	settings := func(exits bool) agentSettings {
		return agentSettings{
			vault: "retry { num_retries = 1 }", templates: fmt.Sprint("exit_on_retry_failure = ", exits),
		}
	}
	guided, unchanged := m.startAgent("guided", settings(injectorExits(t))), m.startAgent("unchanged", settings(true))
	guided.renders("first")
	unchanged.renders("first")

	m.kube.Proc.Signal(syscall.SIGSTOP)
	select {
	case <-unchanged.Done():
	case <-m.Ctx.Done():
		t.Fatal("Vault Agent with the injector's default does not exit, so the guide's step may be needless")
	}
	if !harness.Contains(unchanged.log.All(), "Code: 503") {
		t.Errorf("Vault Agent exited, but not for status 503:\n%s", unchanged.log.Tail(30))
	}

	guided.log.Wait(t, m.Ctx, "Vault Agent to use up its retries, and start again", func(lines []string) bool {
		return harness.Contains(lines, "template server restart") || harness.Contains(lines, "template server stopped")
	})
	guided.renders("first")

	m.kube.Proc.Signal(syscall.SIGCONT)
	m.shell.OK(`printf '{"password": "second"}' | countersign secret put vault/secret/shop/db`)
	guided.renders("second")
}
