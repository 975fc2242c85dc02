package deploy_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/config"
	"countersign.io/countersign/deploy"
	"countersign.io/countersign/identity"
)

const (
	domainOnly  = "trustDomain: example.org\n"
	keyOnVolume = "file:/var/lib/countersign/data/kek"
	keyInSecret = "file:/etc/countersign-seal/key"
)

func sealSettings(text string) string { return "members: {config: {seal: " + text + "}}\n" }

// TestSealKeyChoices: the members find their seal key where the values say, and the chart creates no Secret.
func TestSealKeyChoices(t *testing.T) {
	const secret, onVolume = "seal: {keySecret: '123'}\n", "seal: {onVolume: true}\n"
	for text, want := range map[string]string{
		secret:                             keyInSecret,
		secret + sealSettings("null"):      keyInSecret,
		secret + sealSettings("{key: ''}"): keyInSecret,
		secret + sealSettings("{old_keys: ['"+keyOnVolume+"']}"): keyInSecret,
		onVolume: keyOnVolume,
		onVolume + sealSettings("{key: 'file:/var/lib/countersign/k'}"): "file:/var/lib/countersign/k",
		sealSettings("{key: 'awskms:k?region=r'}"):                      "awskms:k?region=r",
		sealSettings("{key: 'file:/etc/mine/key'}"):                     "file:/etc/mine/key",
	} {
		got := render(t, deploy.Options{Values: values(t, domainOnly+text)})
		settings := into[corev1.ConfigMap](t, got["ConfigMap/countersign"]).Data["server.yaml"]
		c, err := config.ParseServer("server.yaml", []byte(settings+"\nname: countersign-0\n"))
		if err != nil {
			t.Fatalf("parsing the settings for %s: %v", text, err)
		}
		if c.Seal.Key != want || c.Backup.Key != "" {
			t.Errorf("%s: the keys are %q and %q, want %q and no backup key", text, c.Seal.Key, c.Backup.Key, want)
		}
		if converts := strings.Contains(text, "old_keys"); converts != slices.Contains(c.Seal.OldKeys, keyOnVolume) {
			t.Errorf("%s: the old keys are %q", text, c.Seal.OldKeys)
		}

		pod := into[appsv1.StatefulSet](t, got["StatefulSet/countersign"]).Spec.Template.Spec
		mounted := slices.ContainsFunc(pod.Containers[0].VolumeMounts, func(m corev1.VolumeMount) bool {
			return m.Name == "seal-key" && "file:"+m.MountPath == keyInSecret && m.ReadOnly
		})
		declared := slices.ContainsFunc(pod.Volumes, func(v corev1.Volume) bool {
			return v.Name == "seal-key" && v.Secret.SecretName == "123" && v.Secret.Optional == nil
		})
		if mounted != (want == keyInSecret) || declared != mounted {
			t.Errorf("%s: the pods have the volumes %+v", text, pod.Volumes)
		}
		for id, o := range got {
			if o.Kind == "Secret" || strings.Contains(o.text, "[secrets]") {
				t.Errorf("%s: %s is a Secret, or gives access to Secrets", text, id)
			}
		}
	}
}

func TestSealKeyInAMountedVolumeUnderRun(t *testing.T) {
	for path, accepted := range map[string]bool{"/run/seal": true, "/run/seal/key": true, "/run/se": false} {
		text := domainOnly + "members: {config: {seal: {key: 'file:/run/seal/key'}}, " +
			"volumes: [{name: k, secret: {secretName: k}}], volumeMounts: [{name: k, mountPath: " + path + "}]}"
		_, err := deploy.Render(deploy.Options{Values: values(t, text)})
		if (err == nil) != accepted {
			t.Errorf("with a volume at %s, the error is %v; want the key accepted: %t", path, err, accepted)
		}
	}
}

func TestSealKeyRejected(t *testing.T) {
	const (
		choose, shared = "set seal.onVolume=true", "cannot also be the backup key"
		secret         = "seal: {keySecret: s}\n"
	)
	for _, c := range []struct{ values, want string }{
		{"", choose},
		{"seal: null", choose},
		{"seal: {keySecret: '', onVolume: false}", choose},
		{"seal: {onVolume: 'false'}", "seal.onVolume"},
		{"seal: {keySecret: 'a b'}", "seal.keySecret"},
		{sealSettings("{key: ''}"), choose},
		{sealSettings("{key: '" + keyOnVolume + "'}"), choose},
		{sealSettings("{key: 'file:///var/lib/countersign/k'}"), choose},
		{sealSettings("{key: 'file:/var/x/..//lib/%63ountersign/k'}"), choose},
		{sealSettings("{key: 'file:/run/kek'}"), "a pod loses"},
		{"seal: {keySecret: s, onVolume: true}", "but seal.keySecret names"},
		{"seal: {onVolume: true}\n" + sealSettings("{key: 'transit:t/k'}"), "but members.config.seal.key names"},
		{secret + sealSettings("{key: 'transit:t/k'}"), "both set"},
		{secret + "backup: {volume: {emptyDir: {}}}", "backup.keySecret is missing"},
		{secret + "backup: {url: 's3://bucket/p?region=r'}", "backup.keySecret is missing"},
		{secret + "backup: {keySecret: s}", shared},
		{secret + "members: {config: {backup: {key: 'file:///etc/countersign-seal/key'}}}", shared},
	} {
		_, err := deploy.Render(deploy.Options{Values: values(t, domainOnly+c.values)})
		if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%q: the error is %v, want one with %q", c.values, err, c.want)
		}
	}
}

// TestSealKeyOfInstalledMembers: Helm does not replace members with pods that could not open their volumes.
func TestSealKeyOfInstalledMembers(t *testing.T) {
	const onVolume, inSecret = "{version: 1}", "{seal: {key: '" + keyInSecret + "'}}"
	for _, c := range []struct {
		installed, values string
		rejected          bool
	}{
		{onVolume, required, true},
		{onVolume, domainOnly + sealSettings("{key: 'transit:t/k'}"), true},
		{onVolume, domainOnly + "seal: {onVolume: true}", false},
		{onVolume, required + sealSettings("{old_keys: ['"+keyOnVolume+"']}"), false},
		{inSecret, required, false},
	} {
		cluster := clusterByKind(values(t, fmt.Sprintf("ConfigMap: {data: {server.yaml: %q}}", c.installed)))
		_, err := deploy.Render(deploy.Options{Values: values(t, c.values), Cluster: cluster})
		if (err != nil) != c.rejected || (c.rejected && !strings.Contains(err.Error(), "Set seal.onVolume=true")) {
			t.Errorf("%q over %s: the error is %v, want a rejection: %t", c.values, c.installed, err, c.rejected)
		}
	}
}
