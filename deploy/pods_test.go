package deploy_test

import (
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"

	admissionv1 "k8s.io/api/admissionregistration/v1"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/config"
	"countersign.io/countersign/deploy"
	"countersign.io/countersign/identity"
)

const placed = `
trustDomain: example.org
seal: {onVolume: true}
commonLabels: {team: common, cost: "7"}
revisionHistoryLimit: 0
agent: &placed
  labels: {team: own}
  workloadAnnotations: {wave: "1"}
  priorityClassName: high
  runtimeClassName: crun
  dnsPolicy: None
  dnsConfig: {nameservers: [192.0.2.53]}
  hostAliases: [{ip: 192.0.2.1, hostnames: [kms]}]
  tolerations: [{key: dedicated, operator: Exists}]
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms:
          - matchExpressions: [{key: compute, operator: NotIn, values: [serverless]}]
          - matchFields: [{key: metadata.name, operator: In, values: [a]}]
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: rack}]
members: &spread
  <<: *placed
  schedulerName: other
  topologySpreadConstraints: [{topologyKey: rack, maxSkew: 2, whenUnsatisfiable: DoNotSchedule}]
controller: *spread
mesh:
  enabled: true
  gateway: {<<: *spread, enabled: true}
  webhook: {<<: *spread, hostNetwork: true, port: 10260}
`

func TestEveryPartCanBePlaced(t *testing.T) {
	got := render(t, deploy.Options{Values: values(t, placed)})
	apart := deploy.Merge(values(t, placed), values(t, elsewhere))
	maps.Copy(got, render(t, deploy.Options{Values: apart}))
	check := func(name string, meta metav1.ObjectMeta, history *int32, pod corev1.PodTemplateSpec, terms int) {
		s := pod.Spec
		if meta.Annotations["wave"] != "1" || history == nil || *history != 0 || pod.Labels["team"] != "own" ||
			pod.Labels["cost"] != "7" || pod.Labels["app.kubernetes.io/name"] != name {
			t.Errorf("%s has %+v, and its pods have %v", name, meta, pod.Labels)
		}
		if s.PriorityClassName != "high" || *s.RuntimeClassName != "crun" || s.DNSPolicy != corev1.DNSNone ||
			len(s.DNSConfig.Nameservers) != 1 || len(s.HostAliases) != 1 || s.Tolerations[0].Key != "dedicated" ||
			len(s.Affinity.NodeAffinity.RequiredDuringSchedulingIgnoredDuringExecution.NodeSelectorTerms) != 2 {
			t.Errorf("%s has the pod %+v", name, s)
		}
		anti := s.Affinity.PodAntiAffinity
		if n := len(anti.RequiredDuringSchedulingIgnoredDuringExecution) +
			len(anti.PreferredDuringSchedulingIgnoredDuringExecution); n != terms {
			t.Errorf("%s has %d terms of anti-affinity, want %d", name, n, terms)
		}
		if name != "countersign-agent" && (s.SchedulerName != "other" || len(s.TopologySpreadConstraints) != 1 ||
			s.TopologySpreadConstraints[0].MaxSkew != 2) {
			t.Errorf("%s is spread by %+v of scheduler %q", name, s.TopologySpreadConstraints, s.SchedulerName)
		}
	}
	members := into[appsv1.StatefulSet](t, got["StatefulSet/countersign"])
	check(members.Name, members.ObjectMeta, members.Spec.RevisionHistoryLimit, members.Spec.Template, 2)
	agents := into[appsv1.DaemonSet](t, got["DaemonSet/countersign-agent"])
	check(agents.Name, agents.ObjectMeta, agents.Spec.RevisionHistoryLimit, agents.Spec.Template, 1)
	for _, part := range []string{"controller", "gateway", "webhook"} {
		d := into[appsv1.Deployment](t, got["Deployment/countersign-"+part])
		check(d.Name, d.ObjectMeta, d.Spec.RevisionHistoryLimit, d.Spec.Template, 2)
	}
	for id, o := range got {
		if o.Metadata.Labels["team"] != "common" {
			t.Errorf("%s has the labels %v", id, o.Metadata.Labels)
		}
	}
	text := placed + "test: {labels: {team: own}, annotations: {a: b}, tolerations: [{operator: Exists}]}"
	test := into[corev1.Pod](t, render(t, deploy.Options{Test: true, Values: values(t, text)})["Pod/countersign-test"])
	if test.Labels["team"] != "own" || test.Annotations["a"] != "b" || len(test.Spec.Tolerations) != 1 {
		t.Errorf("the pod of helm test is %+v", test)
	}
}

// A node needs to match only one term, so each must exclude the nodes on which no agent starts.
func TestAgentsAvoidServerlessNodes(t *testing.T) {
	const own = "eks.amazonaws.com/compute-type NotIn fargate;type NotIn virtual-kubelet;"
	for text, want := range map[string][]string{
		required: {own}, placed: {"compute NotIn serverless;" + own, own},
	} {
		pod := into[appsv1.DaemonSet](t,
			render(t, deploy.Options{Values: values(t, text)})["DaemonSet/countersign-agent"]).Spec.Template.Spec
		var got []string
		required := pod.Affinity.NodeAffinity.RequiredDuringSchedulingIgnoredDuringExecution
		for _, term := range required.NodeSelectorTerms {
			all := ""
			for _, e := range term.MatchExpressions {
				all += e.Key + " " + string(e.Operator) + " " + strings.Join(e.Values, ",") + ";"
			}
			got = append(got, all)
		}
		if !slices.Equal(got, want) {
			t.Errorf("the terms are %q, want %q", got, want)
		}
	}
}

func TestValuesOfAParentChart(t *testing.T) {
	const all = required + "enabled: true\nglobal: {a: b}\nresources: true\nsecretSync: true\n" +
		"spire: {enabled: true}\nmonitoring: {enabled: true, rules: true}\nacme: {enabled: true}\n" +
		"mesh: {enabled: true, gateway: {enabled: true}, webhook: {hostNetwork: true, port: 10260}}\n"
	want, err := deploy.Render(deploy.Options{Namespace: "ids", NewSpace: true, Values: values(t, all)})
	if err != nil {
		t.Fatal(err)
	}
	got, err := deploy.Render(deploy.Options{NewSpace: true, Values: values(t, all+"namespaceOverride: ids")})
	if err != nil || string(got) != string(want) {
		t.Errorf("namespaceOverride differs from the release's namespace: %v", err)
	}
	for text, want := range map[string]string{
		"enabled: false":                            "condition",
		"namespaceOverride: 'a b'":                  "namespaceOverride",
		"commonLabels: {app.kubernetes.io/name: a}": "commonLabels",
		"commonLabels: {rbac.authorization.k8s.io/aggregate-to-view: 'true'}": "commonLabels",
	} {
		_, err := deploy.Render(deploy.Options{Values: values(t, required+text)})
		if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v; want one about %q", text, err, want)
		}
	}
}

func TestWebhookOnTheHostsNetwork(t *testing.T) {
	got := render(t, deploy.Options{Namespace: "cs", NewSpace: true, Values: values(t, required+
		"agent: {enabled: false}\nmembers: {agentAccounts: [a/b]}\n"+
		"mesh: {enabled: true, webhook: {hostNetwork: true, port: 10260}}")})
	pod := into[appsv1.Deployment](t, got["Deployment/countersign-webhook"]).Spec.Template.Spec
	c := pod.Containers[0]
	m, err := config.ParseMesh("--mesh", []byte(strings.TrimPrefix(c.Args[len(c.Args)-1], "--mesh=")), "cs")
	if err != nil || !pod.HostNetwork || m.Listen != ":10260" || c.Ports[0].ContainerPort != 10260 {
		t.Errorf("the pod is %+v: %v", pod, err)
	}
	checkWebhookProbe(t, c)
	if into[appsv1.StatefulSet](t, got["StatefulSet/countersign"]).Spec.Template.Spec.HostNetwork {
		t.Error("the members are on the host's network")
	}
	selector := into[corev1.Service](t, got["Service/countersign-webhook"]).Spec.Selector
	if selector["app.kubernetes.io/name"] != "countersign-webhook" {
		t.Errorf("the Service selects %v", selector)
	}
	want := []string{publishes, "core limitranges,resourcequotas,services list,watch", "core namespaces list,watch"}
	if rules := rulesOf(t, got["ClusterRole/countersign-webhook"]); !slices.Equal(rules, want) {
		t.Errorf("the pods may %q", rules)
	}
	guard := into[admissionv1.ValidatingAdmissionPolicy](t, got["ValidatingAdmissionPolicy/countersign-webhook"])
	if who := guard.Spec.MatchConditions[0].Expression; !strings.Contains(who, ":cs:countersign-webhook'") ||
		!strings.Contains(who, ":cs:countersign'") {
		t.Errorf("the guard holds for %s", who)
	}
	if level := got["Namespace/cs"].Metadata.Labels["pod-security.kubernetes.io/enforce"]; level != "privileged" {
		t.Errorf("the namespace is %s", level)
	}
}

func TestMeshInTwoNamespaces(t *testing.T) {
	const both = required + "networkPolicy: {clients: []}\nmonitoring: {enabled: true}\n" +
		"mesh: {enabled: true, proxy: {metricsReaders: ['spiffe://example.org/a']}}\n"
	members := render(t, deploy.Options{Namespace: "cs", Values: values(t, both+
		"agent: {enabled: false}\nmembers: {agentAccounts: [agents/countersign-agent]}")})
	half := deploy.Options{Namespace: "agents", Values: values(t, both+
		"members: {enabled: false}\nagent: {servers: ['countersign.cs.svc:8443']}")}
	for id := range render(t, half) {
		if _, twice := members[id]; twice {
			t.Errorf("both halves have %s", id)
		}
	}
	if warnings := deploy.Warnings(half); len(warnings) > 0 {
		t.Errorf("the agents' half warns: %q", warnings)
	}
	// The agents must start while the webhook is down.
	for _, h := range into[admissionv1.MutatingWebhookConfiguration](t,
		members["MutatingWebhookConfiguration/countersign-mesh"]).Webhooks {
		got := h.NamespaceSelector.MatchExpressions[1].Values
		if !slices.Equal(got, []string{"cs", "agents", "kube-system"}) {
			t.Errorf("%s leaves out %v", h.Name, got)
		}
	}
	if !strings.Contains(members["ValidatingAdmissionPolicy/countersign-mesh-label"].text, "'cs', 'agents']") {
		t.Error("the agents' namespace can be labelled")
	}
	from := into[networkingv1.NetworkPolicy](t, members["NetworkPolicy/countersign"]).Spec.Ingress[0].From
	if len(from) != 2 || from[1].NamespaceSelector.MatchLabels[corev1.LabelMetadataName] != "agents" ||
		from[1].PodSelector == nil {
		t.Errorf("the members admit %+v", from)
	}
}
