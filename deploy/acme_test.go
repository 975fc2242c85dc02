package deploy_test

import (
	"slices"
	"testing"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"

	"countersign.io/countersign/config"
	"countersign.io/countersign/deploy"
)

func TestACME(t *testing.T) {
	for text, url := range map[string]string{
		`{}`:              "",
		`{enabled: true}`: "https://countersign-acme.countersign.svc",
		`{enabled: true, url: "https://ca.example.org"}`: "https://ca.example.org",
	} {
		got := render(t, deploy.Options{Values: values(t, required+"acme: "+text)})
		// Other settings are complete only in a pod, and are tested elsewhere.
		server, _ := config.ParseServer("s",
			[]byte(into[corev1.ConfigMap](t, got["ConfigMap/countersign"]).Data["server.yaml"]))
		_, service := got["Service/countersign-acme"]
		policy := into[networkingv1.NetworkPolicy](t, got["NetworkPolicy/countersign"])
		admitted := slices.ContainsFunc(policy.Spec.Ingress,
			func(r networkingv1.NetworkPolicyIngressRule) bool { return r.Ports[0].Port.IntVal == 9443 })
		if on := url != ""; server.ACMEServer.URL != url || service != on || admitted != on {
			t.Errorf("%s: %+v, service %v, admitted %v", text, server.ACMEServer, service, admitted)
		}
	}
}
