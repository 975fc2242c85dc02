package deploy_test

import (
	"bytes"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	admissionv1 "k8s.io/api/admissionregistration/v1"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	"k8s.io/apimachinery/pkg/labels"

	"countersign.io/countersign/config"
	"countersign.io/countersign/deploy"
)

// TestReusedValues: helm upgrade --reuse-values renders the chart with the values that the release has, and those know
// nothing of newer ones. A missing value takes its default.
func TestReusedValues(t *testing.T) {
	first, now := values(t, string(mustRead(t, "testdata/values-1.yaml"))),
		values(t, string(mustRead(t, "chart/values.yaml")))
	var newer func(old, now map[string]any) map[string]any // each with null, which takes the default away
	newer = func(old, now map[string]any) map[string]any {
		out := map[string]any{}
		for k, v := range now {
			o, ok := old[k]
			m, isMap := v.(map[string]any)
			if om, _ := o.(map[string]any); ok && isMap && len(m) > 0 {
				out[k] = newer(om, m)
			} else if !ok {
				out[k] = nil
			}
		}
		return out
	}
	missing := newer(first, now)
	if m, _ := missing["members"].(map[string]any); !slices.Contains(keysOf(m), "env") ||
		!slices.Contains(keysOf(missing), "guard") {
		t.Fatalf("the newer values are %v: this shows nothing", missing)
	}
	for _, more := range []string{
		"", "members: {enabled: false}\nagent: {servers: ['a:1']}\ncontroller: {enabled: true}\n",
	} {
		set := values(t, required+more)
		want, err := deploy.Render(deploy.Options{Values: set})
		if err != nil {
			t.Fatal(err)
		}
		got, err := deploy.Render(deploy.Options{Values: deploy.Merge(missing, set)})
		if err != nil || !bytes.Equal(got, want) {
			t.Errorf("without the newer values, and with %q: %v: it is not the same as with their defaults", more, err)
		}
	}
}

func keysOf(m map[string]any) (out []string) {
	for k := range m {
		out = append(out, k)
	}
	return out
}

// TestExtras: the extra settings for members and agents reach their pods unchanged.
func TestExtras(t *testing.T) {
	const extras = `
    serviceAccountAnnotations: {iam.gke.io/gcp-service-account: ca@project}
    labels: {azure.workload.identity/use: "true"}
    env: [{name: HTTPS_PROXY, value: "http://proxy:3128"}, {name: PIN, valueFrom: {secretKeyRef: {name: hsm, key: pin}}}]
    volumes: [{name: hsm, secret: {secretName: hsm}}, {name: tmp, emptyDir: {}}]
    volumeMounts: [{name: hsm, mountPath: /etc/hsm, readOnly: true}]
    initContainers: [{name: wait, image: "r.example/wait:1", args: ["for it"]}]
`
	got := render(t, deploy.Options{Values: values(t, required+"members:"+extras+"agent:"+extras)})
	for name, pod := range map[string]corev1.PodTemplateSpec{
		"countersign":       into[appsv1.StatefulSet](t, got["StatefulSet/countersign"]).Spec.Template,
		"countersign-agent": into[appsv1.DaemonSet](t, got["DaemonSet/countersign-agent"]).Spec.Template,
	} {
		if a := into[corev1.ServiceAccount](t,
			got["ServiceAccount/"+name]).Annotations; a["iam.gke.io/gcp-service-account"] != "ca@project" {
			t.Errorf("%s: the account's annotations are %v", name, a)
		}
		c := pod.Spec.Containers[0]
		volume := func(name string) bool {
			return slices.ContainsFunc(pod.Spec.Volumes, func(v corev1.Volume) bool { return v.Name == name })
		}
		env := func(name string) bool {
			return slices.ContainsFunc(c.Env, func(v corev1.EnvVar) bool { return v.Name == name })
		}
		mounted := slices.ContainsFunc(c.VolumeMounts, func(m corev1.VolumeMount) bool {
			return m.Name == "hsm" && m.MountPath == "/etc/hsm" && m.ReadOnly
		})
		if !volume("hsm") || !volume("tmp") || !volume("config") || !env("HTTPS_PROXY") || !env("PIN") || !mounted ||
			len(pod.Spec.InitContainers) != 1 ||
			pod.Spec.InitContainers[0].Args[0] != "for it" || pod.Labels["azure.workload.identity/use"] != "true" ||
			pod.Labels["app.kubernetes.io/name"] != name {
			t.Errorf("%s: its pod is %+v", name, pod)
		}
	}
	if !slices.ContainsFunc(into[appsv1.DaemonSet](t,
		got["DaemonSet/countersign-agent"]).Spec.Template.Spec.Containers[0].Env,
		func(v corev1.EnvVar) bool { return v.Name == "NODE_NAME" }) {
		t.Error("the agent does not know its node")
	}
}

// TestAudience: the value reaches the registration that the members make, and with the default value a member's file
// stays readable for older members.
func TestAudience(t *testing.T) {
	for audience, want := range map[string]bool{"countersign": false, "ids": true} {
		got := render(t, deploy.Options{Values: values(t, required+"audience: "+audience)})
		text := into[corev1.ConfigMap](t, got["ConfigMap/countersign"]).Data["server.yaml"]
		c, err := config.ParseServer("server.yaml", []byte(text+"\nname: countersign-0\n"))
		if err != nil || c.Kubernetes.Audience != audience || strings.Contains(text, "audience") != want {
			t.Errorf("audience %s: %v: server.yaml is\n%s", audience, err, text)
		}
	}
}

// TestBackupKeyWithoutASchedule: a cluster that cannot take a backup key has only this way to save a backup by hand.
func TestBackupKeyWithoutASchedule(t *testing.T) {
	for secret, want := range map[string]string{"k": "file:/etc/countersign-backup/key", "": ""} {
		text := required + "backup: {keySecret: '" + secret + "'}"
		got := render(t, deploy.Options{Values: values(t, text)})
		settings := into[corev1.ConfigMap](t, got["ConfigMap/countersign"]).Data["server.yaml"]
		c, err := config.ParseServer("server.yaml", []byte(settings+"\nname: countersign-0\n"))
		if err != nil || c.Backup.Key != want || c.Backup.Dir != "" {
			t.Errorf("with the Secret %q, the members have %+v (%v), want only the key %q", secret, c.Backup, err, want)
		}

		pod := into[appsv1.StatefulSet](t, got["StatefulSet/countersign"]).Spec.Template.Spec
		mounted := slices.ContainsFunc(pod.Containers[0].VolumeMounts,
			func(m corev1.VolumeMount) bool { return "file:"+m.MountPath == want })
		declared := slices.ContainsFunc(pod.Volumes,
			func(v corev1.Volume) bool { return v.Secret != nil && v.Secret.SecretName == secret })
		if mounted != (secret != "") || declared != mounted {
			t.Errorf("with the Secret %q, the pods have the volumes %+v", secret, pod.Volumes)
		}
	}
}

// TestBackups: the members find the volume and its key where their configuration says. The chart refuses a key that
// would be lost with the members, and a restore without a source.
func TestBackups(t *testing.T) {
	const volume = "volume: {persistentVolumeClaim: {claimName: kept}}"
	for text, want := range map[string]config.Backup{
		"backup: {" + volume + ", keySecret: k, every: 6h, restore: newest}": {
			Dir: "/backup/countersign", Every: 6 * time.Hour, Keep: 7, Key: "file:/etc/countersign-backup/key",
			Restore: "newest",
		},
		"backup: {" + volume + "}\nseal: null\nmembers: {config: {seal: {key: 'awskms:k?region=r'}}}": {
			Dir: "/backup/countersign", Every: 24 * time.Hour, Keep: 7, Key: "awskms:k?region=r",
		},
		"backup: {" + volume + "}\nmembers: {config: {backup: {key: 'transit:t/k', keep: 3}}}": {
			Dir: "/backup/countersign", Every: 24 * time.Hour, Keep: 3, Key: "transit:t/k",
		},
	} {
		got := render(t, deploy.Options{Values: deploy.Merge(values(t, required), values(t, text))})
		c, err := config.ParseServer("server.yaml",
			[]byte(into[corev1.ConfigMap](t, got["ConfigMap/countersign"]).Data["server.yaml"]+
				"\nname: countersign-0\n"))
		if err != nil || c.Backup != want {
			t.Errorf("%s: %v: the members have %+v", text, err, c.Backup)
		}
		pod := into[appsv1.StatefulSet](t, got["StatefulSet/countersign"]).Spec.Template.Spec
		places := map[string]string{}
		for _, m := range pod.Containers[0].VolumeMounts {
			places[m.MountPath] = m.Name
		}
		for _, v := range pod.Volumes {
			if v.Name == "backup" && v.PersistentVolumeClaim != nil && v.PersistentVolumeClaim.ClaimName == "kept" {
				places["claim"] = v.Name
			}
			if v.Name == "backup-key" && v.Secret.SecretName == "k" {
				places["secret"] = v.Name
			}
		}
		secret := strings.Contains(text, "keySecret")
		if places["/backup"] != "backup" || places["claim"] != "backup" ||
			(places["/etc/countersign-backup/key"] == "backup-key") != secret || (places["secret"] != "") != secret {
			t.Errorf("%s: the pods have %v", text, places)
		}
	}
	const url = "s3://backups/prod?endpoint=https://s3.example.org&region=eu-1"
	got := render(t, deploy.Options{
		Values: values(t, required+"backup: {url: '"+url+"', credentialsSecret: c, keySecret: k}"),
	})
	c, err := config.ParseServer("server.yaml",
		[]byte(into[corev1.ConfigMap](t, got["ConfigMap/countersign"]).Data["server.yaml"]+"\nname: countersign-0\n"))
	want := config.Backup{
		Dir: url, Every: 24 * time.Hour, Keep: 7, Key: "file:/etc/countersign-backup/key",
		CredentialsFile: "/etc/countersign-s3/credentials",
	}
	if err != nil || c.Backup != want {
		t.Errorf("a bucket: %v: the members have %+v", err, c.Backup)
	}
	pod := into[appsv1.StatefulSet](t, got["StatefulSet/countersign"]).Spec.Template.Spec
	if !slices.ContainsFunc(pod.Volumes,
		func(v corev1.Volume) bool { return v.Name == "backup-credentials" && v.Secret.SecretName == "c" }) ||
		!slices.ContainsFunc(pod.Containers[0].VolumeMounts, func(m corev1.VolumeMount) bool {
			return m.Name == "backup-credentials" && m.MountPath == "/etc/countersign-s3" && m.SubPath == ""
		}) {
		t.Errorf("a bucket: the pods have %+v", pod.Volumes)
	}
	for text, want := range map[string]string{
		"backup: {" + volume + ", keySecret: k, url: '" + url + "'}": "Choose one",
		"backup: {url: '" + url +
			"'}": "backup.keySecret is missing",
		"backup: {keySecret: k, url: '" + url + "'}\nmembers: {config: {backup: {dir: /backup/x}}}": "Choose one",
		"backup: {url: 'https://s3.example.org/b'}":                                                 "backup.url",
		"backup: {" + volume +
			"}": "backup.keySecret is missing",
		"backup: {" + volume + "}\nmembers: {config: {seal: {key: " +
			"'file:/var/lib/countersign/data/kek'}}}": "backup.keySecret is missing",
		"backup: {" + volume + "}\nmembers: {config: {backup: {key: " +
			"'file:/backup/kek'}}}": "backup.keySecret is missing",
		"backup: {" + volume + ", keySecret: k}\nmembers: {config: {backup: {dir: " +
			"/var/lib/countersign/backups}}}": "members.config.backup.dir is not on",
		"backup: {" + volume +
			", keySecret: k}\nmembers: {config: {backup: {key: 'file:/var/lib/countersign/data/kek'}}}": "both set",
		"backup: {restore: newest}": "start a new cluster",
		"backup: {restore: ../x}":   "backup.restore",
	} {
		if _, err := deploy.Render(deploy.Options{Values: values(t, required+text)}); err == nil ||
			!strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", text, err)
		}
	}
}

// TestOpenShift: each account may use the constraints that its pods keep, and nowhere else are there such rights. The
// members' pods are as nonroot-v2 wants them, and agents reach OpenShift's name servers.
func TestOpenShift(t *testing.T) {
	plain, got := map[string]object{}, map[string]object{}
	for _, text := range []string{elsewhere, required} {
		maps.Copy(plain, render(t, deploy.Options{Values: values(t, text)}))
		maps.Copy(got, render(t, deploy.Options{Values: values(t, strings.TrimSuffix(text, "\n")+"\nopenshift: true")}))
	}
	for id, constraint := range map[string]string{
		"Role/countersign-members": "nonroot-v2", "Role/countersign-controller": "nonroot-v2",
		"ClusterRole/countersign-agent": "privileged",
	} {
		may := func(o object) bool {
			return slices.ContainsFunc(into[rbacv1.Role](t, o).Rules, func(r rbacv1.PolicyRule) bool {
				return r.APIGroups[0] == "security.openshift.io" &&
					slices.Equal(r.Resources, []string{"securitycontextconstraints"}) &&
					slices.Equal(r.ResourceNames, []string{constraint}) && slices.Equal(r.Verbs, []string{"use"})
			})
		}
		if may(plain[id]) || !may(got[id]) {
			t.Errorf("%s may use %s: %v, and elsewhere %v", id, constraint, may(got[id]), may(plain[id]))
		}
	}
	pod := into[appsv1.StatefulSet](t, got["StatefulSet/countersign"]).Spec.Template.Spec
	c := pod.Containers[0].SecurityContext
	if pod.HostPID || pod.HostNetwork || !*pod.SecurityContext.RunAsNonRoot ||
		pod.SecurityContext.SeccompProfile.Type != corev1.SeccompProfileTypeRuntimeDefault ||
		*c.AllowPrivilegeEscalation || c.Capabilities.Drop[0] != "ALL" {
		t.Errorf("the members' pods are %+v", pod)
	}
	for _, v := range pod.Volumes {
		if v.ConfigMap == nil && v.EmptyDir == nil && v.Projected == nil && v.Secret == nil {
			t.Errorf("volume %s is of a kind that nonroot-v2 may not have", v.Name)
		}
	}
	test := render(t, deploy.Options{
		Test: true, Values: values(t, required+"openshift: true"),
	})["Pod/countersign-test"]
	if s := into[corev1.Pod](t, test).Spec.SecurityContext; s.RunAsUser != nil || s.RunAsGroup != nil ||
		!*s.RunAsNonRoot {
		t.Errorf("the test's pod has %+v: restricted-v2 wants a user of the namespace's", s)
	}
	if text := got["NetworkPolicy/countersign-agent"].text; !strings.Contains(text, "{port: 5353, protocol: UDP}") ||
		!strings.Contains(text, "openshift-dns") {
		t.Errorf("agents learn no names: %s", text)
	}
}

// TestTrustBundleOff: an off without quotes is YAML's false.
func TestTrustBundleOff(t *testing.T) {
	for _, off := range []string{"off", "'off'"} {
		got := render(t, deploy.Options{
			Values: values(t, required+"bundle: {clusterTrustBundle: "+off+"}"),
		})
		if text := got["ConfigMap/countersign"].text; !strings.Contains(text, "cluster_trust_bundle: \"off\"") ||
			strings.Contains(got["ClusterRole/countersign-members"].text, "clustertrustbundles") {
			t.Errorf("with %s:\n%s", off, text)
		}
	}
}

// TestKeep: every installed object can be deleted by name, except those that hold the CA and the resources. Those have
// the label by which the policy protects them.
func TestKeep(t *testing.T) {
	set := values(t, required+"monitoring: {enabled: true}")
	all := render(t, deploy.Options{Namespace: "cs", NewSpace: true, CRDs: true, Keep: true, Values: set})
	raw, err := deploy.Removable(deploy.Options{Namespace: "cs", Values: values(t, "monitoring: {enabled: true}")})
	if err != nil {
		t.Fatal(err)
	}
	gone := objects(t, raw)
	policy := into[admissionv1.ValidatingAdmissionPolicy](t, all["ValidatingAdmissionPolicy/countersign-keep"])
	label := policy.Spec.MatchConstraints.ObjectSelector.MatchLabels
	kept := 0
	for id, o := range all {
		_, goes := gone[id]
		switch o.Kind {
		case "Namespace", "CustomResourceDefinition":
			for k, v := range label {
				if kept++; goes || o.Metadata.Labels[k] != v {
					t.Errorf("%s would be deleted: %v, labels %v", id, goes, o.Metadata.Labels)
				}
			}
		default:
			if goes == strings.HasSuffix(id, "countersign-keep") {
				t.Errorf("%s would be deleted: %v", id, goes)
			}
			if goes && (gone[id].Metadata.Namespace != o.Metadata.Namespace || gone[id].APIVersion != o.APIVersion) {
				t.Errorf("%s is deleted as %+v", id, gone[id])
			}
		}
	}
	if kept != 6 {
		t.Errorf("%d objects are kept", kept)
	}
	for id := range gone {
		// The webhook goes even if the values forget that the mesh was on.
		const webhook = "MutatingWebhookConfiguration/countersign-mesh"
		// An installation into an existing namespace has this policy in place of the label.
		namesNamespace := strings.HasSuffix(id, "/countersign-namespace")
		if _, ok := all[id]; !ok && id != "Pod/countersign-test" && id != webhook && !namesNamespace {
			t.Errorf("%s is deleted, and was never there", id)
		}
	}
	off := render(t, deploy.Options{
		NewSpace: true, CRDs: true, Keep: true, Values: values(t, required+"guard: false"),
	})
	for id := range off {
		if strings.HasPrefix(id, "ValidatingAdmission") {
			t.Errorf("without the guard there is %s", id)
		}
	}
}

// TestOneOfEach: each part has a policy of its own, so that an installation in two namespaces does not stand in its own
// way.
func TestOneOfEach(t *testing.T) {
	for text, want := range map[string][]string{
		"agent: {enabled: false}":                                   {"countersign-members"},
		"members: {enabled: false}\nagent: {servers: ['a:1']}":      {"countersign-agent"},
		strings.TrimPrefix(elsewhere, "trustDomain: example.org\n"): {"countersign-agent", "countersign-controller"},
	} {
		got := render(t, deploy.Options{Values: values(t, required+text)})
		var have []string
		for id, o := range got {
			if o.Kind != "ValidatingAdmissionPolicyBinding" {
				continue
			}
			b := into[admissionv1.ValidatingAdmissionPolicyBinding](t, o)
			if b.Spec.ParamRef == nil { // it is not about installations
				continue
			}
			have = append(have, o.Metadata.Name)
			if _, ok := got["ClusterRoleBinding/"+b.Spec.ParamRef.Name]; !ok {
				t.Errorf("%s goes by a ClusterRoleBinding that is not there", id)
			}
			into[admissionv1.ValidatingAdmissionPolicy](t, got["ValidatingAdmissionPolicy/"+b.Spec.PolicyName])
		}
		slices.Sort(have)
		if !slices.Equal(have, want) {
			t.Errorf("with %q there are policies %v, want %v", text, have, want)
		}
	}
}

// TestNamespacesSelector checks that the chart itself, and so Helm, refuses the selectors that members cannot parse.
func TestNamespacesSelector(t *testing.T) {
	for _, selector := range []string{
		"", " ", "a", "!a", "a=", "a==b", " a != b , c ", "countersign.io/bundle=true", "A_b.c=D-e", "a>1",
		"a in (b, c),d notin(e)", "a in ()", "a in (b,)",
		"a b", "a: b", "a=b,", "=b", "!a=b", "a in b", "a in (b", "a=b=c", "*", "a=*", "a/b/c", "A/b", "a>b", "{a=b}",
		"a=" + strings.Repeat("b", 64),
	} {
		_, want := labels.Parse(selector)
		_, err := deploy.Render(deploy.Options{Values: map[string]any{
			"trustDomain": "example.org", "seal": map[string]any{"onVolume": true},
			"bundle": map[string]any{"namespaces": selector},
		}})
		if (err == nil) != (want == nil) ||
			(err != nil && !strings.Contains(err.Error(), "must be a label selector")) {
			t.Errorf("%q: the chart says %v, and a member %v", selector, err, want)
		}
	}
}

// TestLinuxNodes: every pod, that of helm test too, goes to a node on which its image runs, and the node selection in
// the values applies too.
func TestLinuxNodes(t *testing.T) {
	const of = "kubernetes.io/os"
	set := required + "members: {nodeSelector: {disk: ssd}}\nagent: {nodeSelector: {" + of + ": other}}"
	got := render(t, deploy.Options{Values: values(t, set)})
	test := render(t, deploy.Options{Test: true, Values: values(t, set)})
	apart := render(t, deploy.Options{
		Values: values(t, required+"members: {enabled: false}\nagent: {servers: ['a:1']}\n"+
			"controller: {enabled: true, nodeSelector: null}"),
	})
	for name, c := range map[string]struct {
		pod  corev1.PodSpec
		want map[string]string
	}{
		"members": {
			into[appsv1.StatefulSet](t, got["StatefulSet/countersign"]).Spec.Template.Spec,
			map[string]string{of: "linux", "disk": "ssd"},
		},
		"agents": {
			into[appsv1.DaemonSet](t, got["DaemonSet/countersign-agent"]).Spec.Template.Spec,
			map[string]string{of: "other"},
		},
		"controller": {
			into[appsv1.Deployment](t, apart["Deployment/countersign-controller"]).Spec.Template.Spec,
			map[string]string{of: "linux"},
		},
		"helm test": {into[corev1.Pod](t, test["Pod/countersign-test"]).Spec, map[string]string{of: "linux"}},
	} {
		if !maps.Equal(c.pod.NodeSelector, c.want) {
			t.Errorf("%s: the nodes are %v, want %v", name, c.pod.NodeSelector, c.want)
		}
	}
}
