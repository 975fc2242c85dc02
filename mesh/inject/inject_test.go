package inject

import (
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/mesh"
)

var settings = Settings{Image: "agent:1"}

const web = `
spec:
  future: {big: 9007199254740993}
  initContainers:
    - {name: migrate}
    - {name: side, restartPolicy: Always, startupProbe: {tcpSocket: {port: 7000}}}
  containers:
    - name: web
      future: kept
      ports: [{name: http, containerPort: 8080}, {containerPort: 4810, protocol: UDP}]
      startupProbe: {grpc: {port: 9000, service: shop}}
      readinessProbe:
        httpGet: {port: http, path: "ready?a=$(B)", scheme: HTTPS, httpHeaders: [{name: Host, value: shop}]}
        timeoutSeconds: 7
        future: kept
      livenessProbe: {exec: {command: ["true"]}}
      lifecycle: {preStop: {httpGet: {port: 8080, path: /quit}}, postStart: {sleep: {seconds: 1}}}
  volumes: [{name: data}]
`

func fromYAML(t testing.TB, text string) []byte {
	t.Helper()
	data, err := yaml.YAMLToJSON([]byte(text))
	if err != nil {
		t.Fatal(err)
	}
	return data
}

// injected returns the changed pod, without metadata, and its proxy's settings.
func injected(t *testing.T, data []byte, s Settings) (corev1.Pod, *mesh.Pod) {
	t.Helper()
	r, err := Pod(data, s)
	if err != nil || r.Spec == nil {
		t.Fatalf("%+v, %v", r, err)
	}
	var p corev1.Pod
	if err := json.Unmarshal(encode(object{"spec": r.Spec}), &p); err != nil {
		t.Fatal(err)
	}
	if len(p.Spec.InitContainers) == 0 || p.Spec.InitContainers[0].Name != mesh.Container {
		return p, nil
	}
	got, err := mesh.DecodePod(strings.TrimPrefix(p.Spec.InitContainers[0].Args[1], mesh.PodFlag))
	if err != nil {
		t.Fatal(err)
	}
	return p, got
}

func reinjected(t *testing.T, p corev1.Pod, s Settings) (corev1.Pod, *mesh.Pod) {
	t.Helper()
	data, err := json.Marshal(p)
	if err != nil {
		t.Fatal(err)
	}
	return injected(t, data, s)
}

func TestMetricsReaders(t *testing.T) {
	on := Settings{Image: "agent:1", MetricsReaders: []string{"spiffe://example.org/prometheus"}}
	p, got := injected(t, fromYAML(t, web), on)
	ports := p.Spec.InitContainers[0].Ports
	// The directory reads SkipInbound. A port in it would be dialled without TLS.
	if len(got.MetricsReaders) != 1 || len(got.SkipInbound) != 0 || fmt.Sprint(got.Uncaptured()) != "[4813]" ||
		len(ports) != 2 || ports[0].ContainerPort != 4812 || ports[1].ContainerPort != 4813 {
		t.Errorf("the settings are %+v, the ports %+v", got, ports)
	}
	// A pod cannot bring readers of its own.
	if p, got = reinjected(t, p, settings); len(got.Uncaptured())+len(p.Spec.InitContainers[0].Ports) != 0 {
		t.Errorf("without readers: %+v", got)
	}
	for text, want := range map[string]string{
		"spec: {containers: [{name: a, ports: [{containerPort: 4813}]}]}": "four",

		"{metadata: {annotations: {countersign.io/proxy-port: '65533'}}, " +
			"spec: {containers: [{name: a}]}}": "below 65533",
	} {
		injected(t, fromYAML(t, text), settings)
		if _, err := Pod(fromYAML(t, text), on); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", text, err)
		}
	}
}

func TestProxy(t *testing.T) {
	p, _ := injected(t, fromYAML(t, web), Settings{Image: "agent:1", PullSecrets: []string{"registry"}})
	c, v := p.Spec.InitContainers[0], p.Spec.Volumes[0]
	if s := c.SecurityContext; *s.RunAsUser != mesh.ProxyUser || !*s.RunAsNonRoot || *s.AllowPrivilegeEscalation ||
		s.Capabilities.Drop[0] != "ALL" || s.SeccompProfile.Type != "RuntimeDefault" {
		t.Errorf("the proxy is not restricted: %+v", s)
	}
	if c.Image != "agent:1" || *c.RestartPolicy != "Always" || c.StartupProbe.HTTPGet.Port.IntVal != 4812 ||
		c.Resources.Limits.Memory().String() != "256Mi" || strings.Contains(c.Args[1], "$") {
		t.Errorf("the proxy is %+v", c)
	}
	if v.Name != c.VolumeMounts[0].Name || v.CSI.VolumeAttributes[mesh.VolumeAttribute] != "true" || !*v.CSI.ReadOnly ||
		len(p.Spec.Volumes) != 2 || p.Spec.ImagePullSecrets[0].Name != "registry" {
		t.Errorf("the pod is %+v", p.Spec)
	}
}

func TestProxySharesThePodsResources(t *testing.T) {
	p, _ := injected(t, fromYAML(t, small("", "resources: {limits: {memory: 128Mi}}", "")), settings)
	if r := p.Spec.InitContainers[0].Resources; r.Limits != nil || len(r.Requests) != 1 || r.Requests.Cpu().IsZero() {
		t.Errorf("the proxy has %+v", r)
	}
}

func TestProbes(t *testing.T) {
	p, got := injected(t, fromYAML(t, web), settings)
	c := p.Spec.Containers[0]
	hook := c.Lifecycle.PreStop.HTTPGet.Path
	want := []mesh.Probe{
		{At: "/probe/side/startup", Kind: "tcp", Port: 7000, Timeout: 1},
		{At: "/probe/web/startup", Kind: "grpc", Port: 9000, Path: "shop", Timeout: 1},
		{
			At: "/probe/web/readiness", Kind: "https", Port: 8080, Path: "/ready?a=$(B)", Timeout: 7,
			Headers: [][]string{{"Host", "shop"}},
		},
		{At: hook, Kind: "http", Port: 8080, Path: "/quit"},
	}
	if !reflect.DeepEqual(got.Probes, want) {
		t.Errorf("have %+v\nwant %+v", got.Probes, want)
	}
	if get := c.ReadinessProbe.HTTPGet; get.Path != want[2].At || get.Port.IntVal != 4812 || get.Scheme != "HTTP" ||
		c.ReadinessProbe.TimeoutSeconds != 7 || c.StartupProbe.GRPC != nil || c.LivenessProbe.HTTPGet != nil {
		t.Errorf("the container is %+v", c)
	}
	if _, other := injected(t, fromYAML(t, web), settings); other.Probes[3].At == hook {
		t.Errorf("two pods share the hook's path %s", hook)
	}
}

func TestAHungProxyIsRestartedBeforeItsProgram(t *testing.T) {
	p, got := injected(t, fromYAML(t, small("", "", "livenessProbe: {tcpSocket: {port: 80}, timeoutSeconds: 2}")),
		settings)
	own, program := p.Spec.InitContainers[0].LivenessProbe, p.Spec.Containers[0].LivenessProbe
	killed := own.PeriodSeconds + own.FailureThreshold*max(own.PeriodSeconds, own.TimeoutSeconds) +
		int32(*own.TerminationGracePeriodSeconds)
	if own.HTTPGet.Path != "/live" || program.TimeoutSeconds <= killed || got.Probes[0].Timeout != 2 {
		t.Errorf("the proxy is killed after %d s by %+v; the program has %+v and %+v", killed, own, program, got.Probes)
	}
	// Another pass neither adds the time again nor undoes an edit.
	if _, got := reinjected(t, p, Settings{Image: "agent:2"}); got.Probes[0].Timeout != 2 {
		t.Errorf("after a second pass: %+v", got.Probes)
	}
	p.Annotations = map[string]string{mesh.AnnotationInject: "false"}
	if out, _ := reinjected(t, p, settings); out.Spec.Containers[0].LivenessProbe.TimeoutSeconds != 2 {
		t.Errorf("without the proxy: %+v", out.Spec.Containers[0].LivenessProbe)
	}
	p.Annotations, program.TimeoutSeconds = nil, 9
	if _, got := reinjected(t, p, settings); got.Probes[0].Timeout != 9 {
		t.Errorf("after an edit: %+v", got.Probes)
	}
}

func TestProbesThatStay(t *testing.T) {
	for probe, warning := range map[string]string{
		"httpGet: {port: 80, host: db}":        "",
		"tcpSocket: {port: 81}":                "",
		"httpGet: {port: nameless}":            `no port "nameless"`,
		"httpGet: {port: 80, protocol: HTTP2}": `field "protocol"`,
		"grpc: {port: 80, mode: TLS}":          `field "mode"`,
	} {
		r, err := Pod(fromYAML(t, "metadata: {annotations: {countersign.io/skip-inbound-ports: '81'}}\n"+
			"spec: {containers: [{name: a, livenessProbe: {"+probe+"}}]}"), settings)
		if said := strings.Join(r.Warnings, ""); err != nil || strings.Contains(string(encode(r.Spec)), "/probe/") ||
			!strings.Contains(said, warning) || (said == "") != (warning == "") {
			t.Errorf("%s: %+v, %v", probe, r, err)
		}
	}
}

func TestUnknownFieldsStay(t *testing.T) {
	r, err := Pod(fromYAML(t, web), settings)
	if text := string(encode(r.Spec)); err != nil || strings.Count(text, `"future":"kept"`) != 2 ||
		!strings.Contains(text, `"big":9007199254740993`) {
		t.Errorf("%s, %v", text, err)
	}
}

func TestSecondPass(t *testing.T) {
	_, before := injected(t, fromYAML(t, web), settings)
	first := func() corev1.Pod { p, _ := injected(t, fromYAML(t, web), settings); return p }

	t.Run("other webhooks came between", func(t *testing.T) {
		p := first()
		p.Spec.InitContainers[0].Resources.Limits["cpu"] = *p.Spec.InitContainers[0].Resources.Requests.Cpu()
		p.Spec.InitContainers = append([]corev1.Container{{Name: "vault"}}, p.Spec.InitContainers...)
		p.Spec.Containers = append(p.Spec.Containers, *p.Spec.Containers[0].DeepCopy())
		p.Spec.Containers[1].Name = "copy"
		p, got := reinjected(t, p, settings)
		if c := p.Spec.InitContainers; len(c) != 4 || c[1].Name != "vault" || c[0].Resources.Limits.Cpu().IsZero() ||
			len(got.Probes) != 7 || !reflect.DeepEqual(got.Probes[:3], before.Probes[:3]) ||
			got.Probes[5].At != "/probe/copy/readiness" || got.Probes[5].Port != 8080 {
			t.Errorf("%+v\n%+v", c, got)
		}
	})
	t.Run("AlwaysPullImages came between", func(t *testing.T) {
		p := first()
		p.Spec.InitContainers[0].ImagePullPolicy = corev1.PullAlways
		data, _ := json.Marshal(p)
		if r, err := Pod(data, settings); err != nil || r.Spec != nil {
			t.Errorf("%s, %v", encode(r.Spec), err)
		}
	})
	t.Run("annotations and image changed", func(t *testing.T) {
		p := first()
		p.Annotations = map[string]string{mesh.AnnotationProxyPort: "5000", mesh.AnnotationSkipInbound: "9000"}
		p, got := reinjected(t, p, Settings{Image: "agent:2"})
		if c := p.Spec.Containers[0]; p.Spec.InitContainers[0].Image != "agent:2" || len(got.Probes) != 3 ||
			c.ReadinessProbe.HTTPGet.Port.IntVal != 5002 || *c.StartupProbe.GRPC.Service != "shop" {
			t.Errorf("%+v\n%+v", c, got)
		}
	})
	t.Run("a copy without probes", func(t *testing.T) {
		p := first()
		p.Spec.Containers[0] = corev1.Container{Name: "web"}
		if _, got := reinjected(t, p, settings); len(got.Probes) != 1 {
			t.Errorf("%+v", got)
		}
	})
	t.Run("opted out", func(t *testing.T) {
		p := first()
		p.Annotations = map[string]string{mesh.AnnotationInject: "false"}
		p, got := reinjected(t, p, settings)
		if get := p.Spec.Containers[0].ReadinessProbe.HTTPGet; got != nil || len(p.Spec.Volumes) != 1 ||
			get.Port.IntVal != 8080 || get.Scheme != "HTTPS" || get.HTTPHeaders[0].Value != "shop" {
			t.Errorf("%+v", p.Spec)
		}
	})
}

func TestForgeriesAreReplaced(t *testing.T) {
	p, _ := injected(t, fromYAML(t, `spec:
  containers: [{name: a}]
  initContainers: [{name: countersign-proxy, image: mine, command: [sleep], args: ["--mesh={"]}, {name: countersign-proxy}]
  volumes: [{name: countersign-mesh, emptyDir: {}}]`), settings)
	if c, v := p.Spec.InitContainers, p.Spec.Volumes; len(c) != 1 || c[0].Image != "agent:1" || c[0].Command != nil ||
		len(v) != 1 || v[0].EmptyDir != nil {
		t.Errorf("%+v", p.Spec)
	}
}

// small is a pod with more metadata, more of its spec, and more of its container.
func small(metadata, spec, container string) string {
	return fmt.Sprintf("metadata: {%s}\nspec: {containers: [{name: a, %s}], %s}", metadata, container, spec)
}

func TestSkipped(t *testing.T) {
	for text, want := range map[string]string{
		small("annotations: {countersign.io/inject: 'false', countersign.io/outside: '?'}", "", ""): "annotation",

		small("", "hostNetwork: true", ""):                             "hostNetwork",
		small("", "os: {name: windows}", ""):                           "Windows",
		small("", "nodeSelector: {kubernetes.io/os: windows}", ""):     "Windows",
		small("annotations: {kubernetes.io/config.mirror: x}", "", ""): "static",
	} {
		if r, err := Pod(fromYAML(t, text), settings); err != nil || r.Spec != nil || len(r.Warnings) != 1 ||
			!strings.Contains(r.Warnings[0], want) {
			t.Errorf("%s: %+v, %v", text, r, err)
		}
	}
}

func TestPostQuantumAnnotation(t *testing.T) {
	p, _ := injected(t, fromYAML(t, web), settings)
	usual := p.Spec.InitContainers[0].Env
	// Each pass injects the result of the one before, so the variable must also go away again.
	for _, value := range []string{"false", "true", "false", ""} {
		want := slices.Clone(usual)
		if value != "" {
			// A GODEBUG here would replace that of the image, which may select FIPS mode.
			want = append(want, corev1.EnvVar{Name: "COUNTERSIGN_POST_QUANTUM", Value: value})
			p.Annotations = map[string]string{mesh.PostQuantumAnnotation: value}
		}
		p, _ = reinjected(t, p, settings)
		if got := p.Spec.InitContainers[0].Env; !reflect.DeepEqual(got, want) {
			t.Errorf("with the annotation %q the proxy has the variables %v, want %v", value, got, want)
		}
		if got := p.Spec.Containers[0].Env; len(got) > 0 {
			t.Errorf("with the annotation %q the program has the variables %v, want none", value, got)
		}
	}
}

func TestRefused(t *testing.T) {
	long := strings.Repeat("a", maxSettingsBytes)
	annotated := func(text string) string { return small("annotations: {"+text+"}", "", "") }
	for _, c := range []struct{ pod, want string }{
		{annotated("countersign.io/inject: 'no'"), `must be "true" or "false"`},
		{annotated("countersign.io/inject: false"), "needs quotes"},
		{annotated("countersign.io/post-quantum: 'off'"), `must be "true" or "false"`},
		{annotated("countersign.io/postquantum: 'false'"), "Correct it to countersign.io/post-quantum"},
		{small("labels: {countersign.io/post-quantum: 'false'}", "", ""), "Move it"},
		{annotated("countersign.io/protocols: 80=htp"), "annotation countersign.io/protocols"},
		{annotated("countersign.io/skip-inbound-port: '1'"), "Correct it to countersign.io/skip-inbound-ports"},
		{annotated("countersign.io/skip-outbound: '1'"), "Correct it to countersign.io/skip-outbound-ports"},
		{annotated("countersing.io/inject: 'false'"), "Correct it to countersign.io/inject"},
		{annotated("countersign.io/mesh: strict"), "is a namespace label"},
		{annotated("countersign.io/skip-inbound-ports: '4811'"), mesh.AnnotationProxyPort},
		{annotated("countersign.io/permissive-ports: '80, 443'"), ""},
		{annotated("countersign.io/permissive-ports: http"), "must be a port"},
		{annotated("countersign.io/permissive-ports: '4811'"), mesh.AnnotationProxyPort},
		{annotated("countersign.io/permissive-port: '80'"), "Correct it to countersign.io/permissive-ports"},
		{annotated("countersign.io/permissive-ports: '80', countersign.io/skip-inbound-ports: '80'"), "from one"},
		{annotated("countersign.io/inject: 'true', countersign.io/later: x, countersign.io/import: x"), ""},
		{small("labels: {countersign.io/mesh: 'off'}", "", ""), "belongs on a namespace"},
		{small("labels: {countersign.io/inject: 'false'}", "", ""), "Move it"},
		{small("", "", "ports: [{containerPort: 4812}]"), "container a uses port 4812"},
		{small("annotations: {countersign.io/proxy-port: '5000'}", "", "ports: [{containerPort: 4812}]"), ""},
		{small("", "", "livenessProbe: {tcpSocket: {port: 4810}}"), "livenessProbe uses port 4810"},
		{small("", "", "livenessProbe: {httpGet: {port: 4812, path: /probe/a/liveness}}"), "no longer has"},
		{small("", "", "livenessProbe: {httpGet: {port: 1, scheme: ftp}}"), "must be HTTP or HTTPS"},
		{small("", "", "livenessProbe: {httpGet: {port: 1, path: "+long+"}}"), "Shorten"},
		{small("", "", "securityContext: {runAsUser: 48100}"), "another runAsUser"},
		{small("", "securityContext: {runAsUser: 48100}", ""), "another runAsUser"},
		{small("", "securityContext: {runAsUser: 48100}", "securityContext: {runAsUser: 1}"), ""},
		{small("", "initContainers: [{name: b, volumeMounts: [{name: countersign-mesh}]}]", ""), "container b mounts"},
		{
			small("", "volumes: [{name: v, csi: {driver: csi.countersign.io, volumeAttributes: {mesh: 'true'}}}]", ""),
			"volume v has the attribute",
		},
		{"spec: {containers: [{name: countersign-proxy}]}", "Rename"},
		{small("", "", "ports: [{containerPort: '80'}]"), "containerPort has a value of type string"},
		{"spec: {containers: [null]}", "no name"},
		{"spec: {Containers: [{name: a}]}", "no spec.containers"},
	} {
		_, err := Pod(fromYAML(t, c.pod), settings)
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%.200s: %v; want %q", c.pod, err, c.want)
		}
	}
}

// FuzzPod: no input panics, and a second pass changes nothing.
func FuzzPod(f *testing.F) {
	f.Add(fromYAML(f, web))
	f.Add([]byte(`{"spec":{"containers":[{"name":"a"},{"name":"b"}],"containers":[{"name":"c"}]}}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		r, err := Pod(data, settings)
		var whole object
		if err != nil || r.Spec == nil || json.Unmarshal(data, &whole) != nil {
			return
		}
		whole["spec"] = r.Spec
		if again, err := Pod(encode(whole), settings); err != nil || again.Spec != nil {
			t.Errorf("%s\nbecomes\n%s, %v", encode(r.Spec), encode(again.Spec), err)
		}
	})
}

func TestWarningsOfOtherMeshesAndTheEgressLabel(t *testing.T) {
	for pod, want := range map[string]string{
		`spec: {containers: [{name: web}, {name: linkerd-proxy}]}`:                   "Linkerd's proxy",
		`spec: {containers: [{name: web}], initContainers: [{name: istio-proxy}]}`:   "Istio's proxy",
		`spec: {containers: [{name: consul-dataplane}, {name: consul-dataplane-b}]}`: "Consul's proxy",
		`spec: {containers: [{name: envoy}]}`:                                        "",

		`{metadata: {labels: {countersign.io/egress: permissive}}, spec: {containers: [{name: web}]}}`: "no effect",
	} {
		r, err := Pod(fromYAML(t, pod), Settings{Image: "proxy"})
		got := strings.Join(r.Warnings, "; ")
		if err != nil || r.Spec == nil || len(r.Warnings) != min(1, len(want)) || !strings.Contains(got, want) {
			t.Errorf("%s has the warnings %q (%v), want a proxy and %q", pod, got, err, want)
		}
	}
}
