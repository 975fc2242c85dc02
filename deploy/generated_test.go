package deploy_test

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	yamlv3 "go.yaml.in/yaml/v3"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/deploy"
)

var update = flag.Bool("update", false, "rewrite deploy/kustomize and docs/reference/chart-values.md")

// TestValuesPage: docs/reference/chart-values.md lists the chart's values with their defaults and comments.
func TestValuesPage(t *testing.T) {
	const page = "../docs/reference/chart-values.md"
	const begin, end = "<!-- begin values -->\n", "<!-- end values -->\n"
	var doc yamlv3.Node
	if err := yamlv3.Unmarshal(mustRead(t, "chart/values.yaml"), &doc); err != nil {
		t.Fatal(err)
	}
	var table strings.Builder
	table.WriteString("| value | default | |\n| --- | --- | --- |\n")
	valueRows(t, &table, "", "", doc.Content[0])
	old := string(mustRead(t, page))
	head, rest, ok := strings.Cut(old, begin)
	_, tail, ok2 := strings.Cut(rest, end)
	if !ok || !ok2 {
		t.Fatalf("%s has no place for the table of values", page)
	}
	want := head + begin + table.String() + end + tail
	if want == old {
		return
	}
	if !*update {
		t.Fatalf("%s does not list the values as they are: go test ./deploy -update", page)
	}
	if err := os.WriteFile(page, []byte(want), 0o644); err != nil {
		t.Fatal(err)
	}
}

// podFields are the values that the page explains once for all parts, if they are empty by default.
var podFields = []string{
	"nodeSelector", "tolerations", "affinity", "topologySpreadConstraints", "workloadAnnotations", "annotations",
	"labels", "serviceAccountAnnotations", "env", "volumes", "volumeMounts",
}

// valueRows writes a row for each value below a mapping. One without a comment of its own, in a group that has one, has
// the group's.
func valueRows(t *testing.T, out *strings.Builder, path, group string, m *yamlv3.Node) {
	t.Helper()
	hasPods := slices.ContainsFunc(m.Content, func(n *yamlv3.Node) bool { return n.Value == "nodeSelector" })
	var usual []string
	for i := 0; i < len(m.Content); i += 2 {
		key, value := m.Content[i], m.Content[i+1]
		if hasPods && slices.Contains(podFields, key.Value) && len(value.Content) == 0 {
			usual = append(usual, "`"+path+key.Value+"`")
			continue
		}
		comment := key.HeadComment
		if at := strings.LastIndex(comment, "\n\n"); at >= 0 {
			comment = comment[at+2:] // a comment before an empty line describes the file
		}
		comment = strings.Join(strings.Fields(strings.ReplaceAll("\n"+comment, "\n# ", " ")), " ")
		if value.Kind == yamlv3.MappingNode && value.Style != yamlv3.FlowStyle && key.Value != "resources" {
			valueRows(t, out, path+key.Value+".", comment, value)
			continue
		}
		if comment == "" {
			comment, group = group, ""
		}
		var plain any
		if err := value.Decode(&plain); err != nil {
			t.Fatal(err)
		}
		raw, err := yaml.Marshal(plain)
		if err == nil && value.Kind != yamlv3.ScalarNode {
			raw, err = yaml.YAMLToJSON(raw)
		}
		if err != nil {
			t.Fatal(err)
		}
		text := strings.TrimSpace(string(raw))
		if text != `""` {
			text = "`" + text + "`"
		} else {
			text = ""
		}
		fmt.Fprintf(out, "| `%s` | %s | %s |\n", path+key.Value, text, strings.ReplaceAll(comment, "|", `\|`))
	}
	if len(usual) > 0 {
		fmt.Fprintf(out, "| %s | | the usual fields of a pod |\n", strings.Join(usual, ", "))
	}
}

// TestDefinitionsCount: a definition that changes has a new revision, by which members know that theirs is newer than
// the API server's.
func TestDefinitionsCount(t *testing.T) {
	const sums = "testdata/definitions.json"
	revision := regexp.MustCompile(`countersign\.io/revision: "(\d+)"`)
	known, now := map[string]string{}, map[string]string{}
	if err := json.Unmarshal(mustRead(t, sums), &known); err != nil {
		t.Fatal(err)
	}
	names, err := filepath.Glob("chart/crds/*.yaml")
	if err != nil || len(names) != 5 {
		t.Fatalf("%v, %v", names, err)
	}
	for _, name := range names {
		raw := mustRead(t, name)
		at := revision.FindSubmatchIndex(raw)
		if at == nil {
			t.Fatalf("%s has no revision", name)
		}
		n := string(raw[at[2]:at[3]])
		rest := fmt.Sprintf("%x", sha256.Sum256(append(append([]byte{}, raw[:at[2]]...), raw[at[3]:]...)))
		if was, sum, _ := strings.Cut(known[filepath.Base(name)], " "); sum != rest && was == n {
			if !*update {
				t.Errorf("%s has changed and its revision has not: go test ./deploy -update", name)
				continue
			}
			old, err := strconv.Atoi(n)
			if err != nil {
				t.Fatal(err)
			}
			n = strconv.Itoa(old + 1)
			if err := os.WriteFile(name, slices.Concat(raw[:at[2]], []byte(n), raw[at[3]:]), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		now[filepath.Base(name)] = n + " " + rest
	}
	if *update {
		raw, err := json.MarshalIndent(now, "", "  ")
		if err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(sums, append(raw, '\n'), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if !maps.Equal(known, now) && !t.Failed() {
		t.Errorf("%s is not of these definitions: go test ./deploy -update", sums)
	}
}

const base = "kustomize/base"

// kustomizeBase is the chart with its defaults as files of a kustomize base. The two configurations are files of their
// own, so that an overlay replaces one with a line, and a change of it replaces the pods.
func kustomizeBase(t *testing.T) map[string]string {
	t.Helper()
	raw, err := deploy.Render(deploy.Options{
		NewSpace: true, Keep: true, Values: values(t, required),
	})
	if err != nil {
		t.Fatal(err)
	}
	out := map[string]string{"kustomization.yaml": `# The chart (deploy/chart) with its defaults and seal.keySecret: generated by go test ./deploy -update, not by hand.
# Create the Secret countersign-seal yourself (docs/install/kubernetes.md#install). An overlay has at least
#
#     resources: [.../deploy/kustomize/base]                               # on GKE, .../deploy/kustomize/gke instead
#     configMapGenerator:
#       - {name: countersign, behavior: merge, files: [server.yaml]}         # with your trust domain, and the section seal
#       - {name: countersign-agent, behavior: merge, files: [agent.yaml]}
#     images:
#       - {name: countersign.io/countersign, newTag: VERSION}
#       - {name: countersign.io/countersign-agent, newTag: VERSION}
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: countersign
resources: [namespace.yaml, countersign.yaml]
configMapGenerator:
  - {name: countersign, files: [server.yaml]}
  - {name: countersign-agent, files: [agent.yaml]}
`}
	var rest strings.Builder
	raw = anywhere(raw)
	for _, doc := range strings.SplitAfter(string(raw), "\n---\n") {
		doc = strings.TrimSuffix(strings.TrimPrefix(doc, "---\n"), "---\n")
		var o struct {
			Kind string `json:"kind"`
		}
		if err := yaml.Unmarshal([]byte(doc), &o); err != nil {
			t.Fatal(err)
		}
		switch o.Kind {
		case "Namespace":
			out["namespace.yaml"] = doc
		case "ConfigMap":
			maps.Copy(out, into[corev1.ConfigMap](t, object{Kind: o.Kind, text: doc}).Data)
		default:
			rest.WriteString("---\n" + doc)
		}
	}
	out["countersign.yaml"] = rest.String()
	return out
}

// anywhere removes mentions of the namespace that kustomize would not rewrite for an overlay, as it does subjects. It
// also removes the trust domain's label, because an overlay has its own trust domain.
func anywhere(raw []byte) []byte {
	raw = regexp.MustCompile(`(?m)^ +countersign.io/trust-domain-hash: .*\n`).ReplaceAll(raw, nil)
	return bytes.ReplaceAll(raw, []byte("  annotations:\n    countersign.io/namespace: countersign\n"), nil)
}

// kustomizeGKE adds the quotas to the base, because kustomize cannot recognize the platform.
func kustomizeGKE(t *testing.T) map[string]string {
	t.Helper()
	raw, err := deploy.Render(deploy.Options{Values: values(t, required+"priorityQuota: true")})
	if err != nil {
		t.Fatal(err)
	}
	var quotas strings.Builder
	for doc := range strings.SplitSeq(string(anywhere(raw)), "\n---\n") {
		if strings.Contains(doc, "\nkind: ResourceQuota\n") {
			quotas.WriteString("---\n" + doc + "\n")
		}
	}
	const kustomization = `# This is the base with the ResourceQuotas that GKE needs before it creates the pods.
# It is generated by go test ./deploy -update, not by hand.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base, quotas.yaml]
`
	return map[string]string{"quotas.yaml": quotas.String(), "kustomization.yaml": kustomization}
}

// kustomizeController is the controller of a cluster that the members do not live in, to be added to an overlay.
func kustomizeController(t *testing.T) map[string]string {
	t.Helper()
	raw, err := deploy.Render(deploy.Options{Values: values(t, elsewhere)})
	if err != nil {
		t.Fatal(err)
	}
	var out strings.Builder
	for _, doc := range strings.SplitAfter(string(anywhere(raw)), "\n---\n") {
		doc = strings.TrimSuffix(strings.TrimPrefix(doc, "---\n"), "---\n")
		var o object
		if err := yaml.Unmarshal([]byte(doc), &o); err != nil {
			t.Fatal(err)
		}
		if o.Metadata.Name == "countersign-controller" {
			out.WriteString("---\n" + doc)
		}
	}
	return map[string]string{"controller.yaml": out.String(), "kustomization.yaml": `# countersign controller run, by the chart (deploy/chart, controller.enabled): generated by go test ./deploy -update, not by hand. It is for
# a kube cluster that the members do not live in, and in which their agents run. An overlay names the members and the cluster
#
#     resources: [.../deploy/kustomize/controller, .../deploy/chart/crds/...]
#     images: [{name: countersign.io/countersign, newTag: VERSION}]
#     patches:
#       - target: {kind: Deployment, name: countersign-controller}
#         patch: |
#           - {op: replace, path: /spec/template/spec/containers/0/args/2, value: --cluster=NAME}
#           - {op: replace, path: /spec/template/spec/containers/0/env/0/value, value: "HOST:PORT,HOST:PORT"}
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: countersign
resources: [controller.yaml]
`}
}

// TestKustomizeBase: deploy/kustomize matches the rendered chart.
func TestKustomizeBase(t *testing.T) {
	for folder, want := range map[string]map[string]string{
		base: kustomizeBase(t), "kustomize/controller": kustomizeController(t), "kustomize/gke": kustomizeGKE(t),
	} {
		if *update {
			if err := errors.Join(os.RemoveAll(folder), os.MkdirAll(folder, 0o755)); err != nil {
				t.Fatal(err)
			}
			for name, text := range want {
				if err := os.WriteFile(filepath.Join(folder, name), []byte(text), 0o644); err != nil {
					t.Fatal(err)
				}
			}
		}
		got := map[string]string{}
		for name := range want {
			raw, err := os.ReadFile(filepath.Join(folder, name))
			if err != nil && !errors.Is(err, fs.ErrNotExist) {
				t.Fatal(err)
			}
			got[name] = string(raw)
		}
		names, err := os.ReadDir(folder)
		if err != nil {
			t.Fatal(err)
		}
		if len(names) != len(want) || !maps.Equal(got, want) {
			t.Errorf("%s is not what the chart gives: go test ./deploy -update", folder)
		}
	}
}

// TestKustomize: kubectl builds the base to the same objects as the chart, but for the hash in the names of the
// ConfigMaps.
func TestKustomize(t *testing.T) {
	kubectl, err := exec.LookPath("kubectl")
	if err != nil {
		t.Skip("no kubectl here")
	}
	var faults bytes.Buffer
	cmd := exec.Command(kubectl, "kustomize", base)
	cmd.Stderr = &faults
	raw, err := cmd.Output()
	if err != nil || faults.Len() > 0 {
		t.Fatalf("kubectl kustomize: %v: %s", err, faults.Bytes())
	}
	built := objects(t, raw)
	chart := render(t, deploy.Options{NewSpace: true, Keep: true, Values: values(t, required)})
	plain := func(o object) string { // without the hash and the marks of origin
		var v map[string]any
		if err := yaml.Unmarshal(anywhere([]byte(o.text)), &v); err != nil {
			t.Fatal(err)
		}
		if o.Kind == "ConfigMap" {
			delete(v["metadata"].(map[string]any), "labels")
		}
		if o.Kind == "CSIDriver" || o.Kind == "ClusterRole" {
			delete(v["metadata"].(map[string]any), "annotations")
		}
		// kustomize gives it a namespace, which kubectl leaves out
		if strings.HasPrefix(o.Kind, "ValidatingAdmission") {
			delete(v["metadata"].(map[string]any), "namespace")
		}
		out, err := yaml.Marshal(v)
		if err != nil {
			t.Fatal(err)
		}
		for _, name := range []string{"countersign", "countersign-agent"} {
			for _, b := range built {
				if hash, ok := strings.CutPrefix(b.Metadata.Name, name+"-"); ok && b.Kind == "ConfigMap" &&
					len(hash) == 10 {
					out = bytes.ReplaceAll(out, []byte("name: "+b.Metadata.Name), []byte("name: "+name))
				}
			}
		}
		return string(out)
	}
	texts := func(m map[string]object) (out []string) {
		for _, o := range m {
			out = append(out, plain(o))
		}
		slices.Sort(out)
		return out
	}
	a, b := texts(built), texts(chart)
	for i := range max(len(a), len(b)) {
		if i >= len(a) || i >= len(b) || a[i] != b[i] {
			t.Fatalf("kustomize gives %d objects, the chart %d; the first that differs:\n%s\n--- chart\n%s",
				len(a), len(b), a[min(i, len(a)-1)], b[min(i, len(b)-1)])
		}
	}
}

// TestKustomizeController: an overlay as kustomization.yaml shows it names the members and the cluster.
func TestKustomizeController(t *testing.T) {
	kubectl, err := exec.LookPath("kubectl")
	if err != nil {
		t.Skip("no kubectl here")
	}
	here, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	_, example, ok := strings.Cut(kustomizeController(t)["kustomization.yaml"], "#     images:")
	example, _, ok2 := strings.Cut(example, "apiVersion:")
	if !ok || !ok2 {
		t.Fatal("kustomization.yaml shows no overlay")
	}
	dir := t.TempDir()
	from, err := filepath.Rel(dir, filepath.Join(here, "kustomize/controller"))
	if err != nil {
		t.Fatal(err)
	}
	overlay := fmt.Sprintf("resources: [%q]\nimages:%s", from, strings.ReplaceAll(example, "\n#     ", "\n"))
	overlay = strings.NewReplacer("NAME}", "west}", "HOST:PORT,HOST:PORT", "a:1,b:2", "VERSION", "v7").Replace(overlay)
	if err := os.WriteFile(filepath.Join(dir, "kustomization.yaml"), []byte(overlay), 0o600); err != nil {
		t.Fatal(err)
	}
	raw, err := exec.Command(kubectl, "kustomize", dir).CombinedOutput()
	if err != nil {
		t.Fatalf("kubectl kustomize: %v: %s\n%s", err, raw, overlay)
	}
	got := objects(t, raw)
	c := into[appsv1.Deployment](t, got["Deployment/countersign-controller"]).Spec.Template.Spec.Containers[0]
	if c.Args[2] != "--cluster=west" || c.Env[0].Name != "COUNTERSIGN_MEMBER" || c.Env[0].Value != "a:1,b:2" ||
		c.Image != "countersign.io/countersign:v7" || len(got) != 9 {
		t.Errorf("%d objects; it runs %v of %s with %v", len(got), c.Args, c.Image, c.Env)
	}
}
