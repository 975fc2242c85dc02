package deploy_test

import (
	"slices"
	"strings"
	"testing"

	admissionv1 "k8s.io/api/admissionregistration/v1"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/config"
	"countersign.io/countersign/deploy"
	"countersign.io/countersign/mesh/webhook"
)

func renderSPIRE(t *testing.T, text string) (map[string]object, *config.Kubernetes, *config.Agent) {
	t.Helper()
	t.Setenv("NODE_NAME", "node-1")
	got := render(t, deploy.Options{Values: values(t, required+text)})
	file := func(object, name string) []byte { return []byte(into[corev1.ConfigMap](t, got[object]).Data[name]) }
	server, err := config.ParseServer("server.yaml",
		append(file("ConfigMap/countersign", "server.yaml"), "\nname: countersign-0\n"...))
	if err != nil {
		t.Fatal(err)
	}
	agent, err := config.ParseAgent("agent.yaml", file("ConfigMap/countersign-agent", "agent.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	return got, &server.Kubernetes, agent
}

func TestSPIRE(t *testing.T) {
	if raw, err := deploy.Render(deploy.Options{Values: values(t, required)}); err != nil ||
		strings.Contains(string(raw), "spire") || strings.Contains(string(raw), "spiffe.io") {
		t.Errorf("without the value: %v, or the chart mentions SPIRE", err)
	}

	got, k, agent := renderSPIRE(t, "spire: {enabled: true}")
	if !k.SPIRE.Enabled || k.MeshCluster() != "" || !agent.CSI.SPIRE || !agent.SDSWithoutHeader ||
		len(agent.MoreSockets) != 2 || !slices.Equal(agent.MoreSockets, k.Mesh.Tokens.Sockets) {
		t.Errorf("members have %+v, agents %+v", k, agent)
	}
	hooks := afterTries(t, into[admissionv1.MutatingWebhookConfiguration](t,
		got["MutatingWebhookConfiguration/countersign-mesh"]).Webhooks, "countersign-token")
	if len(hooks) != 1 || *hooks[0].ClientConfig.Service.Path != webhook.TokenPath ||
		*hooks[0].FailurePolicy != admissionv1.Ignore {
		t.Errorf("the webhooks are %+v", hooks)
	}
	want := []string{
		"spire.spiffe.io clusterspiffeids,clusterstaticentries,clusterfederatedtrustdomains list,watch",
		"events.k8s.io events create,patch", "discovery.k8s.io endpointslices list,watch", publishes,
	}
	if rules := rulesOf(t, got["ClusterRole/countersign-members"]); !slices.Equal(rules[7:], want) {
		t.Errorf("members may %q", rules)
	}
	if got["CSIDriver/csi.spiffe.io"].Kind != "" || got["ValidatingAdmissionPolicy/countersign-webhook"].Kind == "" {
		t.Error("the release takes SPIRE's CSIDriver, or its webhook has no guard")
	}

	// The nulls are what --reuse-values leaves.
	_, reused, same := renderSPIRE(t, "mesh: null\nspire: {enabled: true, ignoreNamespaces: null, hostSockets: null, "+
		"clusterDomain: null, parents: null}")
	if !slices.Equal(reused.SPIRE.IgnoreNamespaces, k.SPIRE.IgnoreNamespaces) ||
		reused.SPIRE.ClusterDomain != k.SPIRE.ClusterDomain || !slices.Equal(same.MoreSockets, agent.MoreSockets) {
		t.Errorf("missing values give %+v and %q", reused.SPIRE, same.MoreSockets)
	}

	got, k, agent = renderSPIRE(t, "agent: {config: {sds_without_header: false}}\n"+
		"spire: {enabled: true, className: a, ignoreNamespaces: [], hostSockets: [], csiDriver: true}")
	if k.SPIRE.ClassName != "a" || len(k.SPIRE.IgnoreNamespaces) > 0 || k.Mesh.Listen != "" || agent.SDSWithoutHeader ||
		agent.MoreSockets != nil || got["CSIDriver/csi.spiffe.io"].Kind == "" ||
		got["Service/countersign-webhook"].Kind != "" {
		t.Errorf("with other values, members have %+v, agents %+v", k, agent)
	}

	if _, k, _ = renderSPIRE(t, "spire: {enabled: true}\nmesh: {enabled: true}"); k.MeshCluster() == "" {
		t.Error("the mesh is off")
	}
}

func TestSPIREElsewhere(t *testing.T) {
	got := render(t, deploy.Options{Values: values(t, elsewhere+"spire: {enabled: true, className: a}")})
	args := into[appsv1.Deployment](t, got["Deployment/countersign-controller"]).Spec.Template.Spec.Containers[0].Args
	s, err := config.ParseSPIRE("--spire", []byte(strings.TrimPrefix(args[len(args)-2], "--spire=")))
	if err != nil || !s.Enabled || s.ClassName != "a" {
		t.Errorf("%+v, %v from %q", s, err, args)
	}
}

func TestDefaultID(t *testing.T) {
	for value, want := range map[string]string{
		"none": "none", "/a/{k8s:ns}": "/a/{k8s:ns}", "spiffe://example.org/a/{k8s:ns}": "/a/{k8s:ns}",
	} {
		if _, k, _ := renderSPIRE(t, "members: {defaultID: '"+value+"'}"); k.DefaultID != want {
			t.Errorf("%s gives %s", value, k.DefaultID)
		}
	}
}
