package deploy_test

import (
	"fmt"
	"testing"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/config"
	"countersign.io/countersign/deploy"
)

func TestSharedAddresses(t *testing.T) {
	for _, list := range []string{"[]", "[10.0.8.0/28]"} {
		got := render(t, deploy.Options{
			Values: values(t, required+"members: {sharedAddresses: "+list+"}"),
		})
		// Other settings are complete only in a pod.
		server, _ := config.ParseServer("s",
			[]byte(into[corev1.ConfigMap](t, got["ConfigMap/countersign"]).Data["server.yaml"]))
		if fmt.Sprint(server.SharedPrefixes()) != list {
			t.Errorf("%s became %v", list, server.SharedAddresses)
		}
	}
}
