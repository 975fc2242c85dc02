package deploy_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"

	"countersign.io/countersign/deploy"
)

func TestQuotaCoversTheSystemClassesInUse(t *testing.T) {
	const own = "members: {priorityClassName: high}\nagent: {priorityClassName: ''}\n"
	for _, c := range []struct{ values, want string }{
		{"", "system-cluster-critical system-node-critical"},
		{"agent: {enabled: false}", "system-cluster-critical"},
		{own, ""},
		{"priorityQuota: false", ""},
		{own + "mesh: {enabled: true, gateway: {enabled: true, priorityClassName: system-node-critical}}",
			"system-node-critical"},
		{own + "mesh: {enabled: true, webhook: {hostNetwork: true, port: 9000, " +
			"priorityClassName: system-node-critical}}", "system-node-critical"},
	} {
		all := render(t, deploy.Options{
			KubeVersion: "v1.34.1-gke.1000", Values: values(t, required+c.values),
		})
		var got []string
		for _, o := range all {
			if o.Kind == "ResourceQuota" {
				got = append(got, into[corev1.ResourceQuota](t, o).Spec.ScopeSelector.MatchExpressions[0].Values...)
			}
		}
		slices.Sort(got)
		if strings.Join(got, " ") != c.want {
			t.Errorf("%s: the quota covers %q, want %q", c.values, got, c.want)
		}
	}
}

func TestQuotaOnlyWhereItIsMissing(t *testing.T) {
	const gke = "auto.gke.io/v1: true\n"
	quota := func(partOf, selector string) string {
		return gke + "ResourceQuota: {items: [{spec: {}}, {metadata: {labels: {app.kubernetes.io/part-of: " + partOf +
			"}}, spec: {scopeSelector: {matchExpressions: [{scopeName: PriorityClass, " + selector + "}]}}}]}"
	}
	for _, c := range []struct {
		cluster, values string
		want            int
	}{
		{"{}", "", 0},
		{"{}", "priorityQuota: true", 2},
		{gke, "", 2},
		{quota("platform", "operator: Exists"), "", 0},
		{quota("platform", "operator: In, values: [system-node-critical]"), "", 1},
		{quota("countersign", "operator: In, values: [system-node-critical]"), "", 2},
	} {
		out, err := deploy.Render(deploy.Options{
			Values: values(t, required+c.values), Cluster: clusterByKind(values(t, c.cluster)),
		})
		if got := strings.Count(string(out), "\nkind: ResourceQuota\n"); err != nil || got != c.want {
			t.Errorf("%s with %q: the chart has %d quotas (%v), want %d", c.cluster, c.values, got, err, c.want)
		}
	}
}

// OVN-Kubernetes reads a named port as every port.
func TestPoliciesGiveTheirPodsPortsAsNumbers(t *testing.T) {
	all := render(t, deploy.Options{Values: values(t, `
trustDomain: example.org
seal: {onVolume: true}
acme: {enabled: true}
expose: {members: {enabled: true}, federation: {enabled: true, url: "https://a"}}
mesh: {enabled: true, gateway: {enabled: true}, webhook: {port: 9000}}
monitoring: {from: [{podSelector: {}}]}`)})
	for id, o := range all {
		if o.Kind != "NetworkPolicy" {
			continue
		}
		name := o.Metadata.Name
		workload := all["StatefulSet/"+name].text + all["DaemonSet/"+name].text + all["Deployment/"+name].text
		for _, rule := range into[networkingv1.NetworkPolicy](t, o).Spec.Ingress {
			for _, p := range rule.Ports {
				if !strings.Contains(workload, fmt.Sprintf("containerPort: %s}", p.Port)) {
					t.Errorf("%s has the port %s, want the number of a container's port", id, p.Port)
				}
			}
		}
	}
}

func TestRestrictedWebhookAdmitsKonnectivity(t *testing.T) {
	all := render(t, deploy.Options{Values: values(t, required+
		"mesh: {enabled: true, webhook: {from: [{ipBlock: {cidr: 192.0.2.0/28}}]}}")})
	rules := into[networkingv1.NetworkPolicy](t, all["NetworkPolicy/countersign"]).Spec.Ingress
	var got []string
	for _, peer := range rules[len(rules)-1].From {
		if peer.IPBlock != nil {
			got = append(got, peer.IPBlock.CIDR)
		} else {
			got = append(got, fmt.Sprint(peer.NamespaceSelector.MatchLabels, peer.PodSelector.MatchLabels))
		}
	}
	want := []string{
		"192.0.2.0/28",
		"map[kubernetes.io/metadata.name:kube-system] map[k8s-app:konnectivity-agent]", // GKE
		"map[kubernetes.io/metadata.name:kube-system] map[app:konnectivity-agent]",     // AKS
	}
	if !slices.Equal(got, want) {
		t.Errorf("the webhook admits %q, want %q", got, want)
	}
}

// clusterByKind gives the same answer to every look-up of a kind, except for the objects that it has as KIND/NAME.
type clusterByKind map[string]any

func (c clusterByKind) Has(api string) (bool, error) { return c[api] != nil, nil }

func (c clusterByKind) Lookup(_, kind, _, name string) (map[string]any, error) {
	if found, ok := c[kind+"/"+name].(map[string]any); ok {
		return found, nil
	}
	found, _ := c[kind].(map[string]any)
	return found, nil
}

func TestPreflight(t *testing.T) {
	const (
		autopilot = "auto.gke.io/v1: true\nMutatingWebhookConfiguration: {metadata: {}}"
		onEKS     = "vpcresources.k8s.aws/v1beta1: true\n"
		noDefault = "StorageClass: {items: [{metadata: {name: gp2}}]}\n"
		eks       = onEKS + noDefault
		worker    = "{spec: {providerID: 'kind://docker/kind/a'}},"
		control   = "{spec: {taints: [{key: node-role.kubernetes.io/control-plane, effect: NoSchedule}]}}"
		prepared  = "Namespace/countersign: {metadata: {}}"
		noAgents  = "agent: {enabled: false}\n"
	)
	nodes := func(items string) string {
		return "Namespace/local-path-storage: {metadata: {}}\nNode: {items: [" + items + "]}"
	}
	for _, c := range []struct{ cluster, values, cure string }{
		{autopilot, "", "agent.enabled=false"},
		{autopilot, noAgents, "cpu=500m"},
		{autopilot, noAgents + "members: {resources: {requests: {cpu: 0.25}}}", "cpu=500m"},
		{autopilot, noAgents + "members: {resources: {requests: {cpu: 1}}}", ""},
		{autopilot, "members: {enabled: false}\nagent: {servers: ['a:1']}", "kube add"},
		{autopilot + "\n" + nodes("{metadata: {name: gk3-a}}"), "", "agent.enabled=false"},
		{autopilot + "\n" + nodes("{metadata: {name: gke-a}}, {metadata: {name: gk3-a}}"), "", ""},
		{noDefault, "", ""},
		{onEKS, "", "members.storage.className"},
		{eks, "", "members.storage.className"},
		{eks, "preflight: false", ""},
		{eks + prepared, "", ""},
		{eks + prepared, "preflight: true", "members.storage.className"},
		{eks, "members: {storage: {className: gp2}}", ""},
		{eks + "PersistentVolumeClaim: {metadata: {}}", "", ""},
		{eks + "PersistentVolume: {items: [{spec: {}, status: {phase: Available}}]}", "", ""},
		{eks + "PersistentVolume: {items: [{spec: {}, status: {phase: Bound}}]}", "", "members.storage.className"},
		{onEKS + "StorageClass: {items: [{metadata: {name: a, annotations: " +
			"{storageclass.kubernetes.io/is-default-class: 'true'}}}]}", "", ""},
		{nodes(worker), "", "members.replicas=1"},
		{nodes(worker), "members: {antiAffinity: preferred}", ""},
		{nodes(worker + worker + control), "", "members.replicas=1"},
		{nodes(worker + worker + worker), "", ""},
		{nodes("{spec: {providerID: 'aws:///a'}}"), "", ""},
	} {
		_, err := deploy.Render(deploy.Options{
			Values:  values(t, required+c.values),
			Cluster: clusterByKind(values(t, "Namespace/kube-system: {metadata: {}}\n"+c.cluster)),
		})
		if (err == nil) != (c.cure == "") || !strings.Contains(fmt.Sprint(err), c.cure) {
			t.Errorf("%s with %q: the error is %v, want the cure %q", c.cluster, c.values, err, c.cure)
		}
	}
}
