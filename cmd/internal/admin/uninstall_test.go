package admin

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

// scriptedKubectl answers from the environment. Its first two arguments are the context and the namespace.
const scriptedKubectl = `#!/bin/sh
[ "$4" != "$FORBID" ] || exit 1
case "$3 $4" in
"config view" | "get secretsyncs.countersign.io") ;;
"get configmap") echo "$AGENT" ;;
"get namespaces") echo "$MESH" ;;
"get pods") printf '%s\n' "$PODS" "shop/old shop/old csi.spiffe.io" ;;
"get customresourcedefinitions") echo widgets.example.org intentions.countersign.io secretsyncs.countersign.io ;;
"get intentions.countersign.io") echo "$RULES" ;;
*) exit 1 ;;
esac
`

func TestUninstallCheckNamesTheNextStep(t *testing.T) {
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "kubectl"), []byte(scriptedKubectl), 0o700); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", dir)

	type env = map[string]string
	const pod, rule = "shop/web-1 shop/web csi.countersign.io", "shop/Intention/web"
	const ownPod = "countersign/controller-1 countersign/countersign-controller csi.countersign.io"
	for name, c := range map[string]struct {
		env         env
		lists, step string
	}{
		"the mesh":      {env{"MESH": "shop", "PODS": pod, "RULES": rule}, "\n  shop\n", "turn the mesh off"},
		"a pod":         {env{"PODS": pod, "RULES": rule}, "\n  shop/web-1\n", "delete these pods"},
		"SPIRE's name":  {env{"AGENT": "csi: {spire: true}"}, "\n  shop/old\n", "delete these pods"},
		"a resource":    {env{"RULES": rule}, rule, "kubectl delete intentions.countersign.io -A --all"},
		"no permission": {env{"FORBID": "pods"}, "", "cannot tell what depends"},
		"only our own":  {env{"PODS": ownPod}, "Nothing in this Kubernetes cluster", ""},
	} {
		t.Run(name, func(t *testing.T) {
			for key, value := range c.env {
				t.Setenv(key, value)
			}
			var out strings.Builder
			cmd := &cobra.Command{}
			cmd.SetContext(t.Context())
			cmd.SetOut(&out)

			err := checkUninstall(cmd, "countersign")
			if (err == nil) != (c.step == "") || (err != nil && !strings.Contains(err.Error(), c.step)) {
				t.Errorf("the check ends with %v, want the step %q", err, c.step)
			}
			if !strings.Contains(out.String(), c.lists) {
				t.Errorf("the check prints %q, want %q in it", out.String(), c.lists)
			}
		})
	}
}
