package deploy_test

import (
	"slices"
	"testing"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"

	"countersign.io/countersign/config"
	"countersign.io/countersign/deploy"
)

func TestTraces(t *testing.T) {
	for _, c := range []struct {
		values string
		ratio  float64
		port   int // that agents may reach besides the usual ones
		files  bool
	}{
		{`{}`, 0.01, 0, false},
		{`{endpoint: "http://otel.monitoring.svc:4318", sampleRatio: 0}`, 0, 4318, false},
		{`{endpoint: "https://[::1]/x", sampleRatio: 0.00001, caConfigMap: ca, headersSecret: h}`, 0.00001, 443, true},
	} {
		got := render(t, deploy.Options{
			Values: values(t, required+"networkPolicy: {enabled: true}\ntraces: "+c.values),
		})
		// Other settings are complete only in a pod, and are tested elsewhere.
		server, _ := config.ParseServer("s",
			[]byte(into[corev1.ConfigMap](t, got["ConfigMap/countersign"]).Data["server.yaml"]))
		agent, _ := config.ParseAgent("a",
			[]byte(into[corev1.ConfigMap](t, got["ConfigMap/countersign-agent"]).Data["agent.yaml"]))
		for _, s := range []config.Traces{server.Traces, agent.Traces} {
			if s.Ratio() != c.ratio || (s.Endpoint == "") != (c.port == 0) || (s.CAFile != "") != c.files ||
				(s.HeadersFile != "") != c.files {
				t.Errorf("%s: %+v", c.values, s)
			}
		}
		for _, pod := range []corev1.PodSpec{
			into[appsv1.StatefulSet](t, got["StatefulSet/countersign"]).Spec.Template.Spec,
			into[appsv1.DaemonSet](t, got["DaemonSet/countersign-agent"]).Spec.Template.Spec,
		} {
			volume := slices.ContainsFunc(pod.Volumes,
				func(v corev1.Volume) bool { return v.Name == "traces" && len(v.Projected.Sources) == 2 })
			mounted := slices.ContainsFunc(pod.Containers[0].VolumeMounts,
				func(m corev1.VolumeMount) bool { return m.MountPath+"/headers" == agent.Traces.HeadersFile })
			if volume != c.files || mounted != c.files {
				t.Errorf("%s: volume %v, mounted %v", c.values, volume, mounted)
			}
		}
		port := 0
		for _, e := range into[networkingv1.NetworkPolicy](t, got["NetworkPolicy/countersign-agent"]).Spec.Egress[3:] {
			port = e.Ports[0].Port.IntValue()
		}
		if port != c.port {
			t.Errorf("%s: agents may reach port %d", c.values, port)
		}
	}
}
