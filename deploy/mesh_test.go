package deploy_test

import (
	"errors"
	"reflect"
	"slices"
	"strings"
	"testing"

	admissionv1 "k8s.io/api/admissionregistration/v1"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"

	"countersign.io/countersign/config"
	"countersign.io/countersign/deploy"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/webhook"
)

const publishes = "admissionregistration.k8s.io mutatingwebhookconfigurations countersign-mesh get,list,watch,update"

// afterTries checks the entries that try the first webhook in case a member is frozen, and returns the others. The
// tries must reject no pod, share the webhook's connections, and end once the pod has what the webhook adds.
func afterTries(t *testing.T, hooks []admissionv1.MutatingWebhook, added string) []admissionv1.MutatingWebhook {
	t.Helper()
	const tries = 4
	if len(hooks) <= tries {
		t.Fatalf("there are %d entries, want %d tries and a webhook", len(hooks), tries)
	}
	last := hooks[tries]
	for _, h := range hooks[:tries] {
		if *h.FailurePolicy != admissionv1.Ignore || *h.TimeoutSeconds != 2 ||
			!reflect.DeepEqual(h.ClientConfig, last.ClientConfig) ||
			!reflect.DeepEqual(h.NamespaceSelector, last.NamespaceSelector) ||
			len(h.MatchConditions) != 2 || h.MatchConditions[0] != last.MatchConditions[0] ||
			!strings.Contains(h.MatchConditions[1].Expression, added) {
			t.Errorf("the entry is %+v, want a try of %+v", h, last)
		}
	}
	return hooks[tries:]
}

// checkWebhook follows a call from the API server to the pods of app, which have that port and those settings.
func checkWebhook(t *testing.T, got map[string]object, app string, c corev1.Container, settings config.Mesh) {
	t.Helper()
	hooks := afterTries(t, into[admissionv1.MutatingWebhookConfiguration](t,
		got["MutatingWebhookConfiguration/"+settings.Configuration]).Webhooks, mesh.Container)
	h := hooks[0]
	if to := h.ClientConfig.Service; *h.FailurePolicy != admissionv1.Fail || h.ClientConfig.CABundle != nil ||
		to.Name != settings.Service || to.Namespace != "cs" || *to.Path != webhook.Path ||
		h.NamespaceSelector.MatchExpressions[0].Key != mesh.Label ||
		!slices.Equal(h.NamespaceSelector.MatchExpressions[1].Values, []string{"cs", "kube-system"}) {
		t.Errorf("the webhook is %+v", h)
	}
	if skipped := hooks[1].MatchConditions[0].Expression; h.MatchConditions[0].Expression != "!"+skipped ||
		!strings.Contains(skipped, mesh.AnnotationInject) || !strings.Contains(skipped, mesh.Container) {
		t.Errorf("the two webhooks do not divide the pods between them: %+v", hooks)
	}
	service := into[corev1.Service](t, got["Service/"+settings.Service]).Spec
	port := c.Ports[len(c.Ports)-1]
	if service.Selector["app.kubernetes.io/name"] != app || service.Ports[0].TargetPort.StrVal != port.Name ||
		port.ContainerPort != 10250 || settings.Listen != ":10250" {
		t.Errorf("the Service is %+v, the port %+v, the settings %+v", service, port, settings)
	}
	ingress := into[networkingv1.NetworkPolicy](t, got["NetworkPolicy/"+app]).Spec.Ingress
	if last := ingress[len(ingress)-1]; last.Ports[0].Port.IntVal != port.ContainerPort || last.From != nil {
		t.Errorf("the policy lets in %+v", ingress)
	}
}

// A proxy has the agent's image, so it needs the agent's credentials unless the values name others.
func TestProxyPullSecrets(t *testing.T) {
	for more, want := range map[string][]string{
		"mesh: {enabled: true}":                                                       nil,
		"mesh: {enabled: true}\nimage: {pullSecrets: [a, b]}":                         {"a", "b"},
		"mesh: {enabled: true, proxy: {pullSecrets: [c]}}\nimage: {pullSecrets: [a]}": {"c"},
	} {
		got := render(t, deploy.Options{Namespace: "cs", AppVersion: "7", Values: values(t, required+more)})
		text := into[corev1.ConfigMap](t, got["ConfigMap/countersign"]).Data["server.yaml"]
		c, err := config.ParseServer("server.yaml", []byte(text+"\nname: countersign-0\n"))
		if err != nil {
			t.Fatal(err)
		}
		if got := c.Kubernetes.Mesh.PullSecrets; !slices.Equal(got, want) {
			t.Errorf("with %q, proxies get the pull secrets %q, want %q", more, got, want)
		}
	}
}

// checkWebhookProbe fails for a probe that a frozen process would pass.
func checkWebhookProbe(t *testing.T, c corev1.Container) {
	t.Helper()
	get := c.ReadinessProbe.HTTPGet
	if get == nil || get.Scheme != corev1.URISchemeHTTPS || get.Path != webhook.ReadyPath ||
		get.Port.StrVal != c.Ports[0].Name {
		t.Errorf("the readiness probe is %+v, want a request to the webhook", c.ReadinessProbe)
	}
}

func TestMesh(t *testing.T) {
	got := render(t, deploy.Options{Namespace: "cs", AppVersion: "7", Values: values(t, required+
		"mesh: {enabled: true, proxy: {resources: {limits: {cpu: 1, memory: 134217728}}, pullSecrets: [a]}}")})
	text := into[corev1.ConfigMap](t, got["ConfigMap/countersign"]).Data["server.yaml"]
	c, err := config.ParseServer("server.yaml", []byte(text+"\nname: countersign-0\n"))
	if err != nil {
		t.Fatal(err)
	}
	m := c.Kubernetes.Mesh
	if m.Image != "countersign.io/countersign-agent:7" || m.Resources.Limits.CPU != "1" || m.PullSecrets[0] != "a" {
		t.Errorf("the settings are %+v", m)
	}
	pod := into[appsv1.StatefulSet](t, got["StatefulSet/countersign"]).Spec.Template.Spec
	checkWebhook(t, got, "countersign", pod.Containers[0], m)
	want := []string{
		"core services get,list,watch", "discovery.k8s.io endpointslices get,list,watch",
		"admissionregistration.k8s.io mutatingwebhookconfigurations,validatingwebhookconfigurations list",
		"apiregistration.k8s.io apiservices list", "apiextensions.k8s.io customresourcedefinitions list",
		publishes, "core limitranges,resourcequotas,services list,watch",
	}
	if rules := rulesOf(t, got["ClusterRole/countersign-members"]); !slices.Equal(rules[7:], want) {
		t.Errorf("members may %q", rules)
	}
	for _, name := range []string{"countersign-webhook", "countersign-mesh-label"} {
		into[admissionv1.ValidatingAdmissionPolicy](t, got["ValidatingAdmissionPolicy/"+name])
	}
}

// TestMeshElsewhere: without members, the controller serves the webhook. The nulls are what --reuse-values leaves.
func TestMeshElsewhere(t *testing.T) {
	got := render(t, deploy.Options{Namespace: "cs", Values: values(t, elsewhere+"mesh: {enabled: true, proxy: null, "+
		"webhook: null, gateway: {enabled: true, replicas: null, service: null, resources: null}}")})
	c := into[appsv1.Deployment](t, got["Deployment/countersign-controller"]).Spec.Template.Spec.Containers[0]
	m, err := config.ParseMesh("--mesh", []byte(strings.TrimPrefix(c.Args[len(c.Args)-1], "--mesh=")), "cs")
	if err != nil || !slices.Contains(rulesOf(t, got["ClusterRole/countersign-controller"]), publishes) {
		t.Fatalf("%v, or the controller may not publish its certificate", err)
	}
	checkWebhook(t, got, "countersign-controller", c, m)
	checkWebhookProbe(t, c)
	gateway := into[appsv1.Deployment](t, got["Deployment/countersign-gateway"]).Spec
	checkRestricted(t, gateway.Template.Spec)
	if s := into[corev1.Service](t, got["Service/countersign-gateway"]).Spec; *gateway.Replicas != 2 ||
		s.Type != corev1.ServiceTypeLoadBalancer || s.Ports[0].Port != 8443 {
		t.Errorf("the gateway is %+v behind %+v", gateway, s)
	}
}

func TestBadMeshValues(t *testing.T) {
	for text, want := range map[string]string{
		"mesh: {enabled: true}\nagent: {csi: {enabled: false}}": "agent.csi.enabled",
		"mesh: {enabled: true}\nagent: {hostPID: false}":        "agent.hostPID",
		"mesh: {enabled: true}\nagent: {enabled: false}":        "members.agentAccounts",
		"mesh: {enabled: true, webhook: {hostNetwork: true}}":   "another mesh.webhook.port",
		"mesh: {gateway: {enabled: true}}":                      "needs mesh.enabled",
		"mesh: {webhook: {port: 8443}}":                         "mesh.webhook.port",
	} {
		_, err := deploy.Render(deploy.Options{Values: values(t, required+text)})
		if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v; want one about %q", text, err, want)
		}
	}
}

// TestStrictPolicyGoesWithTheAgents: exactly one half of an installation in two namespaces has the policy, also without
// mesh.enabled, and it exempts the same namespaces as the webhook.
func TestStrictPolicyGoesWithTheAgents(t *testing.T) {
	const name = "ValidatingAdmissionPolicy/countersign-strict"
	members := render(t, deploy.Options{Namespace: "cs", Values: values(t, required+
		"agent: {enabled: false}\nmembers: {agentAccounts: [agents/countersign-agent]}")})
	if _, ok := members[name]; ok {
		t.Error("the members' half has the policy, which the agents' release owns")
	}

	agents := render(t, deploy.Options{Namespace: "agents", Values: values(t, required+
		"members: {enabled: false}\nagent: {servers: ['countersign.cs.svc:8443']}")})
	policy := into[admissionv1.ValidatingAdmissionPolicy](t, agents[name])
	exempt := policy.Spec.MatchConstraints.NamespaceSelector.MatchExpressions[2].Values
	if want := []string{"agents", "cs", "kube-system"}; !slices.Equal(exempt, want) || len(policy.Finalizers) > 0 {
		t.Errorf("exempt namespaces = %q and finalizers = %q, want %q and none", exempt, policy.Finalizers, want)
	}
}
