//go:build integration

package kube

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/integration/internal/harness"
)

// TestStageSecrets: a file and a template in a pod's volume, and the Secret of the documented SecretSync, follow a new
// version and a withdrawal.
func TestStageSecrets(t *testing.T) {
	p := onStage(t)
	w, m := &harness.World{T: t, Ctx: p.Ctx}, p.Terminal()
	here := strings.NewReplacer("shop", p.NS).Replace
	admin := func(stdin, line string) string {
		t.Helper()
		ctx, cancel := context.WithTimeout(p.Ctx, 30*time.Second)
		defer cancel()
		out, err := p.N.ExecInput(ctx, stdin, "countersign", "countersign-0", "countersign",
			strings.Fields("/countersign "+here(line))...)
		if err != nil {
			t.Fatal(err, out)
		}
		return out
	}
	const web = " --id spiffe://" + harness.KubeDomain + "/ns/shop/sa/web"
	p.Account("web")
	admin("first", "secret put shop/db-password")
	admin(`{"user": "me"}`, "secret put shop/mail")
	admin("", "secret policy set shop/ --can read"+web)

	p.Start("web", p.PodManifest("web", "web", here(`
  volumes:
  - name: identity
    csi:
      driver: csi.countersign.io
      readOnly: true
      volumeAttributes:
        secrets: shop/db-password=password
        template.app.yaml: |
          user: ${countersign:shop/mail#user|yaml}
          password: ${countersign:shop/db-password|yaml}
          home: ${HOME}
`), harness.VolumeMounts, "", "/pod", "pause"))
	read := func(name, want string) error {
		got, _ := p.N.Exec(p.Ctx, p.NS, "web", "main", "/pod", "read", "/run/countersign/secrets/"+name)
		if !strings.Contains(got, want) {
			return fmt.Errorf("the pod reads %q, want %q", got, want)
		}
		return nil
	}
	file := func(want string) error {
		rendered := fmt.Sprintf("user: \"me\"\npassword: %q\nhome: ${HOME}", want)
		return errors.Join(read("password", want), read("app.yaml", rendered))
	}
	if err := file("first"); err != nil { // it is there before the program starts
		t.Fatal(err)
	}

	sync := here(documentedYAML(t, secretsGuide, "## A secret as a Kubernetes Secret: SecretSync"))
	const absent = "no:Secret"
	synced := func(name, target, data, reason, message string) {
		t.Helper()
		w.Eventually("SecretSync "+name+" is "+reason, func() error {
			var s struct {
				Status struct {
					Conditions []metav1.Condition
					Weaknesses []string
				}
			}
			var copied corev1.Secret
			_ = p.N.Do(p.Ctx, "GET", resourcesAPI+"namespaces/"+p.NS+"/secretsyncs/"+name, nil, &s)
			err := p.N.Do(p.Ctx, "GET", "/api/v1/namespaces/"+p.NS+"/secrets/"+target, nil, &copied)
			if data == absent && strings.Contains(fmt.Sprint(err), "not found") {
				copied.Data, err = map[string][]byte{"no": []byte("Secret")}, nil
			}
			if c := s.Status.Conditions; err != nil || fmt.Sprintf("%s", copied.Data) != "map["+data+"]" ||
				len(c) != 1 || c[0].Reason != reason || !strings.Contains(c[0].Message, message) ||
				len(s.Status.Weaknesses) == 0 {
				return fmt.Errorf("the Secret has %s, the status %+v: %v", copied.Data, s.Status, err)
			}
			return nil
		})
	}
	m.OK(here("kubectl create rolebinding -n shop team --clusterrole=edit --user=team"))
	m.OK("kubectl apply --as team -f - <<'END'\n" + sync + "END")
	synced("db", "db-login", "password:first user:me", "Ready", "")
	like := func(name string, more ...string) {
		p.Apply(strings.NewReplacer(append(more, "name: db", "name: "+name, "db-login", name)...).Replace(sync))
	}
	like("other", "serviceAccount: web", "serviceAccount: other")
	synced("other", "other", absent, "Denied", "polic")
	m.OK(here("kubectl create secret generic -n shop taken --from-literal=mine=yes"))
	like("taken")
	synced("taken", "taken", "mine:yes", "Conflict", "")
	admin("", "secret policy set transit/shop --can read"+web)
	admin("", "transit create shop")
	like("reserved", p.NS+"/db-password", "transit/"+p.NS)
	synced("reserved", "reserved", absent, "Denied", "cannot be copied into a Kubernetes Secret")
	for _, verb := range []string{"get", "list", "patch", "delete"} {
		if out, _, _ := m.Run("kubectl auth can-i --as system:serviceaccount:countersign:countersign -n " + p.NS +
			" " + verb + " secrets"); !strings.HasPrefix(out, "no") {
			t.Errorf("can the members %s Secrets: %s", verb, out)
		}
	}
	for _, line := range []string{
		"kubectl create secret generic -n shop token --type=bootstrap.kubernetes.io/token",
		"kubectl get secret -n shop taken -o yaml | kubectl replace -f -",
	} {
		m.Refuses(here(line)+" --dry-run=server --as system:serviceaccount:countersign:countersign",
			"that a SecretSync owns")
	}

	// A Secret that somebody has put in the place of the resource's own is not the resource's.
	like("swapped")
	synced("swapped", "swapped", "password:first user:me", "Ready", "")
	m.OK(here("kubectl delete secret -n shop swapped; " +
		"kubectl create secret generic -n shop swapped --from-literal=mine=yes"))
	admin("second", "secret put shop/db-password")
	w.Eventually("the new version is in the volume", func() error { return file("second") })
	synced("db", "db-login", "password:second user:me", "Ready", "")
	synced("swapped", "swapped", "mine:yes", "Conflict", "")
	if out := admin("", "secret uses shop/db-password"); !strings.Contains(out, here("SecretSync main/shop/db")) {
		t.Errorf("the uses do not name the resource:\n%s", out)
	}

	admin("", "secret policy set shop/db-password --deny"+web)
	w.Eventually("the files are withdrawn", func() error {
		return errors.Join(read("password", "no such file"), read("app.yaml", "no such file"))
	})
	synced("db", "db-login", "user:me", "Denied", "password")
	admin("", "secret policy set shop/mail --can read --guarded"+web)
	synced("db", "db-login", "", "Denied", "guarded")
	admin("", "secret policy delete shop/mail --accept guard-removed"+web)

	m.OK(here("kubectl delete secretsyncs -n shop --all && " +
		"kubectl wait -n shop --for=delete secret/db-login --timeout=1m && kubectl get -n shop secret/taken"))
}
