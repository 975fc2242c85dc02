package deploy_test

import (
	"path"
	"slices"
	"strings"
	"testing"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"

	"countersign.io/countersign/config"
	"countersign.io/countersign/deploy"
)

func TestVaultAPIReach(t *testing.T) {
	type reach struct {
		inside, outside int32 // the ports of the two Services
		pods, everybody bool  // whom the NetworkPolicy admits
	}
	for text, want := range map[string]reach{
		"":                         {},
		"vaultAPI: {tlsSecret: v}": {inside: 8200, pods: true},
		"vaultAPI: {tlsSecret: v}\nexpose: {vaultAPI: {enabled: true, port: 443}}": {8200, 443, true, true},
	} {
		objects := render(t, deploy.Options{Values: values(t, required+text)})
		port := func(name string) int32 {
			if service, ok := objects["Service/"+name]; ok {
				return into[corev1.Service](t, service).Spec.Ports[0].Port
			}
			return 0
		}

		got := reach{inside: port("countersign-vault"), outside: port("countersign-vault-external")}
		for _, r := range into[networkingv1.NetworkPolicy](t, objects["NetworkPolicy/countersign"]).Spec.Ingress {
			if r.Ports[0].Port.IntVal == 8200 {
				got.everybody = got.everybody || len(r.From) == 0
				got.pods = got.pods || (len(r.From) == 1 && r.From[0].NamespaceSelector != nil)
			}
		}
		if got != want {
			t.Errorf("with %q, the port's reach is %+v, want %+v", text, got, want)
		}
	}
}

func TestVaultAPIGetsItsCertificate(t *testing.T) {
	objects := render(t, deploy.Options{Values: values(t,
		required+"vaultAPI: {tlsSecret: v}\nmembers: {config: {vault_api: {kv_mount: kv}}}")})
	settings := into[corev1.ConfigMap](t, objects["ConfigMap/countersign"]).Data["server.yaml"]
	server, err := config.ParseServer("server.yaml", []byte(settings+"\nname: countersign-0\n"))
	if err != nil || server.VaultAPI.Listen != ":8200" || server.VaultAPI.KVMount != "kv" {
		t.Fatalf("the settings do not serve the mount kv on port 8200 (%v):\n%s", err, settings)
	}

	pod := into[appsv1.StatefulSet](t, objects["StatefulSet/countersign"]).Spec.Template.Spec
	var files []string
	for _, volume := range pod.Volumes {
		for _, mount := range pod.Containers[0].VolumeMounts {
			if volume.Secret != nil && volume.Secret.SecretName == "v" && mount.Name == volume.Name {
				for _, item := range volume.Secret.Items {
					files = append(files, path.Join(mount.MountPath, item.Path))
				}
			}
		}
	}
	if want := []string{server.VaultAPI.CertFile, server.VaultAPI.KeyFile}; !slices.Equal(files, want) {
		t.Errorf("the Secret's files are %v, want %v", files, want)
	}

	target := into[corev1.Service](t, objects["Service/countersign-vault"]).Spec.Ports[0].TargetPort.StrVal
	if !slices.Contains(pod.Containers[0].Ports, corev1.ContainerPort{Name: target, ContainerPort: 8200}) {
		t.Errorf("the Service's target %q is not port 8200 of the members", target)
	}
}

func TestVaultAPIContradictions(t *testing.T) {
	for text, want := range map[string]string{
		"expose: {vaultAPI: {enabled: true}}":                                      "needs vaultAPI.tlsSecret",
		"vaultAPI: {tlsSecret: v}\nmembers: {config: {vault_api: {listen: ':1'}}}": "vault_api.listen are both set",
	} {
		_, err := deploy.Render(deploy.Options{Values: values(t, required+text)})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("with %q, the error is %v, want %q in it", text, err, want)
		}
	}
}
