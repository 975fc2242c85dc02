package agent

import (
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/config"
)

func TestPreflightRefusesWhatTheCSIDriverRefuses(t *testing.T) {
	for settings, want := range map[string]string{
		"node: n1": "",
		"node: n1, kubelet_dir: /var/lib/k0s/kubelet/":   "csi.kubelet_dir",
		"node: n1, dir: /run/" + strings.Repeat("x", 51): "csi.dir",
		"node: '$(NODE_NAME)'":                           "csi.node",
	} {
		c, err := config.ParseAgent("agent.yaml",
			[]byte("version: 1\nattest: {join_token_file: /nowhere/token}\ncsi: {"+settings+"}\n"))
		if err != nil {
			t.Fatal(err)
		}
		faults, _ := Preflight(t.Context(), c, func(string) error { return nil })
		found := slices.ContainsFunc(faults, func(err error) bool {
			return strings.HasPrefix(err.Error(), "csi: ") && strings.Contains(err.Error(), want)
		})
		if found != (want != "") {
			t.Errorf("csi: {%s}: got the faults %q, want one about %q", settings, faults, want)
		}
	}
}
