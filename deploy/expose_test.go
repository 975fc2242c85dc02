package deploy_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	rbacv1 "k8s.io/api/rbac/v1"

	"countersign.io/countersign/deploy"
)

func TestExpose(t *testing.T) {
	const spiffe = `members: {config: {public: {listen: ":9000", spiffe_listen: ":9001", spiffe_url: "https://b:1"}}}`
	for text, want := range map[string]string{
		`{}`: "",
		`members: {config: {public: {listen: ":9000"}}}`:                          "",
		`expose: {members: {enabled: true}}`:                                      "LoadBalancer 8443>8443",
		`expose: {members: {enabled: true, type: NodePort}}`:                      "NodePort 8443>8443",
		`expose: {federation: {enabled: true, url: "https://a"}}`:                 "LoadBalancer 443>8444",
		`expose: {federation: {enabled: true, url: "https://[::1]:8444/"}}`:       "LoadBalancer 8444>8444",
		spiffe + "\n" + `expose: {federation: {enabled: true, url: "https://a"}}`: "LoadBalancer 443>9000 1>9001",
	} {
		got := render(t, deploy.Options{
			Values: deploy.Merge(values(t, required), values(t, text)),
		})
		ports := into[appsv1.StatefulSet](t, got["StatefulSet/countersign"]).Spec.Template.Spec.Containers[0].Ports
		var open []string // to everybody
		for _, rule := range into[networkingv1.NetworkPolicy](t, got["NetworkPolicy/countersign"]).Spec.Ingress {
			for _, p := range rule.Ports {
				if len(rule.From) == 0 {
					open = append(open, p.Port.String())
				}
			}
		}
		var served, targets []string
		for _, name := range []string{"Service/countersign-external", "Service/countersign-federation"} {
			if _, ok := got[name]; !ok {
				continue
			}
			spec := into[corev1.Service](t, got[name]).Spec
			served = append(served, string(spec.Type))
			for _, p := range spec.Ports {
				i := slices.IndexFunc(ports, func(c corev1.ContainerPort) bool { return c.Name == p.TargetPort.StrVal })
				served = append(served, fmt.Sprintf("%d>%d", p.Port, ports[i].ContainerPort))
				targets = append(targets, fmt.Sprint(ports[i].ContainerPort))
			}
		}
		if strings.Join(served, " ") != want || !slices.Equal(open, targets) {
			t.Errorf("%s: serves %q, want %q; the policy opens %q", text, served, want, open)
		}
	}
	for text, why := range map[string]string{
		`expose: {federation: {enabled: true}}`:                                "needs its url",
		`expose: {members: {enabled: true, type: ClusterIP, nodePort: 30000}}`: "needs the type",
		`joined: true`: "members.enabled=false",
	} {
		_, err := deploy.Render(deploy.Options{Values: values(t, required+text)})
		if err == nil || !strings.Contains(err.Error(), why) {
			t.Errorf("%s: got %v, want %q", text, err, why)
		}
	}
}

func TestJoinedAccountOnlyReadsAndRenews(t *testing.T) {
	got := render(t, deploy.Options{Values: values(t, `{trustDomain: example.org, joined: true,
		members: {enabled: false}, mesh: {enabled: true}, agent: {servers: ["a:1"], caPin: "sha256:`+
		strings.Repeat("0", 64)+`"}}`)})
	var onAccounts []string
	for _, rule := range into[rbacv1.ClusterRole](t, got["ClusterRole/countersign-joined"]).Rules {
		if slices.Contains(rule.Resources, "serviceaccounts") {
			onAccounts = append(onAccounts, rule.Verbs...)
		}
		writes := slices.ContainsFunc(rule.Verbs, func(v string) bool {
			return v != "get" && v != "list" && v != "watch"
		})
		if slices.Equal(rule.Resources, []string{"tokenreviews"}) { // creating one stores nothing
			continue
		}
		if writes || slices.Contains(rule.Resources, "secrets") || slices.Contains(rule.Resources, "configmaps") {
			t.Errorf("the members may %v", rule)
		}
	}
	if !slices.Equal(onAccounts, []string{"get"}) {
		t.Errorf("the members may %q service accounts, want only get", onAccounts)
	}
	var rights []string
	for _, rule := range into[rbacv1.Role](t, got["Role/countersign-joined"]).Rules {
		rights = append(rights, strings.Join(slices.Concat(rule.Verbs, rule.Resources, rule.ResourceNames), " "))
	}
	want := []string{
		"create serviceaccounts/token countersign-joined", "get configmaps countersign-joined",
		"get daemonsets countersign-agent",
	}
	if !slices.Equal(rights, want) {
		t.Errorf("in the namespace the members may %q, want %q", rights, want)
	}
}
