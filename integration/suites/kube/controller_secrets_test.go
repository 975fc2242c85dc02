//go:build integration

package kube

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/integration/internal/harness"
)

// TestControllerSyncsTypedSecrets: in a cluster without members, a real API server takes the typed Secrets of
// SecretSyncs, also when their values are withdrawn, and refuses the types that would give power.
func TestControllerSyncsTypedSecrets(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	c := newControlled(t, "operator", "secretSync: true\n")
	for name, value := range map[string]string{"pull": `{"auths":{"r":{}}}`, "tls": `{"crt":"C","key":"K"}`} {
		file := filepath.Join(t.TempDir(), name)
		if err := os.WriteFile(file, []byte(value), 0o600); err != nil {
			t.Fatal(err)
		}
		c.MustAdmin("secret", "put", "shop/"+name, "--file", file)
	}
	c.MustAdmin("secret", "policy", "set", "shop/", "--id", id("/ns/shop/*"), "--can", "read")
	everywhere := func() { // an admin's read waits until the member has every write
		for _, m := range c.Members {
			if _, err := m.Admin(c.Ctx, harness.Bin, "secret", "list"); err != nil {
				t.Fatal(err)
			}
		}
	}
	everywhere()
	const syncs = resourcesAPI + "namespaces/shop/secretsyncs"
	create := func(name, typ string, items ...object) error {
		return c.k.Do(http.MethodPost, syncs, object{
			"apiVersion": "countersign.io/v1alpha1", "kind": "SecretSync", "metadata": object{"name": name},
			"spec": object{
				"serviceAccount": "default", "target": name, "type": typ, "items": items,
				"labels": object{"team": "x"}, "annotations": object{"note": "y"},
			},
		}, nil)
	}
	has := func(name, want string) {
		t.Helper()
		c.Eventually("Secret "+name+" is "+want, func() error {
			var s corev1.Secret
			err := c.k.Do(http.MethodGet, "/api/v1/namespaces/shop/secrets/"+name, nil, &s)
			got := fmt.Sprintf("%s %s", s.Type, s.Data)
			if got != want || s.Labels["team"]+s.Annotations["note"] != "xy" {
				return fmt.Errorf("got %s with %v and %v: %v", got, s.Labels, s.Annotations, err)
			}
			return nil
		})
	}
	pull := object{"secret": "shop/pull", "key": ".dockerconfigjson"}
	for _, err := range []error{
		create("pull", "kubernetes.io/dockerconfigjson", pull),
		create("late", "Opaque", pull, object{"secret": "shop/late", "key": "late"}),
		create("tls", "kubernetes.io/tls",
			object{"secret": "shop/tls#crt", "key": "tls.crt"}, object{"secret": "shop/tls#key", "key": "tls.key"}),
	} {
		if err != nil {
			t.Fatal(err)
		}
	}
	first, log := c.start("one", "--secret-sync")
	c.works(log)
	has("pull", `kubernetes.io/dockerconfigjson map[.dockerconfigjson:{"auths":{"r":{}}}]`)
	has("tls", "kubernetes.io/tls map[tls.crt:C tls.key:K]")

	for want, err := range map[string]error{
		`Unsupported value: \"kubernetes.io/service`: create("a", "kubernetes.io/service-account-token", pull),
		`Unsupported value: \"bootstrap`:             create("b", "bootstrap.kubernetes.io/token", pull),
		"tls.crt and tls.key":                        create("c", "kubernetes.io/tls", pull),
		"the type cannot change":                     c.k.Patch(syncs+"/pull", object{"spec": object{"type": nil}}),
	} {
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got %v, want a refusal with %s", err, want)
		}
	}
	c.k.Terminal().Refuses("kubectl create --dry-run=server --kubeconfig "+c.login+` -f - <<END
{apiVersion: v1, kind: Secret, type: bootstrap.kubernetes.io/token, metadata: {name: t, namespace: kube-system,
  ownerReferences: [{apiVersion: countersign.io/v1alpha1, kind: SecretSync, name: t, uid: t}]}}
END`, "that a SecretSync owns")

	c.Eventually("the SecretSync without its secret says why it waits", func() error {
		var s object
		err := c.k.Do(http.MethodGet, syncs+"/late", nil, &s)
		if !strings.Contains(fmt.Sprint(s), "once all its keys can be read") {
			return fmt.Errorf("got %v, %v", s, err)
		}
		return nil
	})
	c.k.Terminal().Refuses("kubectl get secret -n shop late", "not found")

	// A crash right after the creation leaves a status without the UID. The withdrawal must still reach that Secret.
	first.Kill()
	if err := c.k.Patch(syncs+"/tls/status", object{"status": object{"targetUID": nil}}); err != nil {
		t.Fatal(err)
	}
	_, log = c.start("two", "--secret-sync")
	c.works(log)
	c.MustAdmin("secret", "policy", "delete", "shop/", "--id", id("/ns/shop/*"))
	everywhere()
	// A new label of the namespace spares the wait for the next poll.
	if err := c.k.Patch("/api/v1/namespaces/shop", object{"metadata": object{"labels": object{"a": ""}}}); err != nil {
		t.Fatal(err)
	}
	has("pull", `kubernetes.io/dockerconfigjson map[.dockerconfigjson:{"auths":{}}]`)
	has("tls", "kubernetes.io/tls map[tls.crt: tls.key:]")
}
