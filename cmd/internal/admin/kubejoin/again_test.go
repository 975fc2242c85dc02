package kubejoin

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// answering gives these answers to the commands that begin with their keys, and returns the commands that were run.
func answering(c *Cluster, answers map[string]string) *[]string {
	var ran []string
	next := c.Kubectl
	c.Kubectl = func(ctx context.Context, stdin []byte, args ...string) ([]byte, error) {
		line := strings.Join(args[2:], " ")
		ran = append(ran, line)
		for start, answer := range answers {
			if strings.HasPrefix(line, start) {
				return []byte(answer), nil
			}
		}
		return next(ctx, stdin, args...)
	}
	return &ran
}

func joinedCluster(t *testing.T) *Cluster {
	return clusterWith(t, map[string]string{agents: ourAgents, valuesMap: "{agent: {servers: ['kept.test:1']}}"})
}

func newCA(t *testing.T) string {
	public, private, _ := ed25519.GenerateKey(nil)
	ca := &x509.Certificate{IsCA: true, BasicConstraintsValid: true, NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, ca, ca, public, private)
	if err != nil {
		t.Fatal(err)
	}
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
}

func kubeconfig(server, ca string) map[string]string {
	raw, _ := json.Marshal(endpoint{Server: server, CA: []byte(ca)})
	return map[string]string{"config view --minify --flatten": string(raw), "get serviceaccount": account}
}

func TestOtherNamespacesAreSeen(t *testing.T) {
	for _, tc := range []struct {
		binding, namespace, name, refusal string
		installed                         bool
	}{
		{members, "ca", "", "members are installed", false},
		{agents, "other", "edge", "Add -n other", false},
		{account, "other", "far", "Add -n other", false},
		{agents, "countersign", "edge", "", true}, // its namespace was deleted
		{agents, "countersign", "far", "", false},
	} {
		c := clusterWith(t, nil)
		answering(c, map[string]string{"get clusterrolebindings": fmt.Sprintf(
			`{"items": [{"metadata": {"name": %q, "labels": {%q: %q}}, "subjects": [{"namespace": %q}]}]}`,
			tc.binding, label, tc.name, tc.namespace)})
		_, joining := c.Plan(t.Context(), Options{RegisterOnly: true}, nil)
		found, leaving := c.PlanLeave(t.Context(), nil)
		for _, err := range []error{joining, leaving} {
			refused := errors.Is(err, identity.ErrPrecondition) && strings.Contains(err.Error(), tc.refusal)
			if (err == nil) != (tc.refusal == "") || err != nil && !refused || found.Installed != tc.installed {
				t.Errorf("%+v: %+v, %v", tc, found, err)
			}
		}
	}
}

func TestTheContextIsComparedWithTheRegistration(t *testing.T) {
	const here, there = "https://here.test", "https://there.test"
	was, next := newCA(t), newCA(t)
	old := &adminv1.KubeCluster{Kubeconfig: identity.KubeconfigJoined, ApiServer: here, CaPem: []byte(was)}
	for i, tc := range []struct {
		server, ca, registers string
		leaves                bool
	}{
		{here, next, next, true},
		{here, "", was, true},
		{there, was + next, was + next, true},
		{there, next, was, false},
	} {
		c := joinedCluster(t)
		answering(c, kubeconfig(tc.server, tc.ca))
		p, err := c.Plan(t.Context(), Options{RegisterOnly: true}, old)
		if err != nil || string(p.Registration.CaPem) != tc.registers || p.Registration.ApiServer != here {
			t.Errorf("case %d: joining: %v, %v", i, p, err)
		}
		if _, err := c.PlanLeave(t.Context(), old); errors.Is(err, identity.ErrPrecondition) == tc.leaves {
			t.Errorf("case %d: leaving: %v", i, err)
		}
		failing(c, "get --raw=/version")
		if _, err := c.PlanLeave(t.Context(), old); errors.Is(err, ErrWrongContext) == tc.leaves {
			t.Errorf("case %d: leaving without an answer: %v, want a wrong context: %v", i, err, !tc.leaves)
		}
	}
	// A proxy has its own CA, but the cluster says which one it has.
	c := clusterWith(t, map[string]string{rootCA: was})
	answering(c, kubeconfig(there, next))
	if _, err := c.PlanLeave(t.Context(), old); err != nil {
		t.Errorf("leaving through a proxy: %v", err)
	}
}

func TestInstallPrunesAndOutwaitsOldTokens(t *testing.T) {
	for found, wait := range map[string]time.Duration{account: 0, "": tokenCache} {
		c := joinedCluster(t)
		ran := answering(c, map[string]string{
			"get serviceaccount ": found, "apply": "configmap/kept\n", "get customresourcedefinitions": "",
			"get " + kinds[0]: "hook/off\nconfigmap/kept\n", "delete": "", "create token": "t",
		})
		p, err := c.Plan(t.Context(), Options{CAPin: pin}, &adminv1.KubeCluster{Kubeconfig: identity.KubeconfigJoined})
		if err != nil {
			t.Fatal(err)
		}
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			if err := c.Install(t.Context(), p); err != nil || time.Since(began) != wait {
				t.Errorf("with the account %q it took %v: %v", found, time.Since(began), err)
			}
		})
		if !slices.Contains(*ran, "delete --ignore-not-found --wait=false hook/off") {
			t.Errorf("it ran %q", *ran)
		}
	}
}

func TestALoginPromptShowsWhileKubectlRuns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shown := make(chan string, 2)
		r := &remarks{warn: func(line string) { shown <- line }}
		fmt.Fprintln(r, "enter the code")
		if line := <-shown; line != "kubectl: enter the code" {
			t.Errorf("it shows %q", line)
		}
		fmt.Fprintln(r, "denied")
		all := r.take()
		if r.show(); all != "enter the code\ndenied" || len(shown) > 0 {
			t.Errorf("a failure has %q, and %d more lines are shown", all, len(shown))
		}
	})
}
