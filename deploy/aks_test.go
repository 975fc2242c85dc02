package deploy

import (
	"strings"
	"testing"
	"text/template"

	admissionv1 "k8s.io/api/admissionregistration/v1"
	"sigs.k8s.io/yaml"
)

// An upgrade must apply the namespaceSelector that AKS has left, or it conflicts. It must keep no other edit.
func TestUpgradeKeepsTheEditsOfAKS(t *testing.T) {
	type object = map[string]any
	on := object{"enabled": true}
	chart, values, err := prepare(&Options{Values: object{"trustDomain": "example.org", "mesh": on, "spire": on}})
	if err != nil {
		t.Fatal(err)
	}
	templates, _, err := parse(chart)
	if err != nil {
		t.Fatal(err)
	}
	var running object
	if err := yaml.Unmarshal([]byte(`
webhooks:
  - name: mesh.countersign.io
    namespaceSelector: &edited
      matchExpressions:
        - {key: by-hand, operator: Exists}
        - {key: kubernetes.azure.com/managedby, operator: NotIn, values: [aks]}
        - {key: control-plane, operator: NotIn, values: ["true"]}
  - {name: outside.mesh.countersign.io}
  - {name: token.spire.countersign.io, namespaceSelector: *edited}
`), &running); err != nil {
		t.Fatal(err)
	}
	templates.Funcs(template.FuncMap{"lookup": func(_, _, _, _ string) object { return running }})
	var text strings.Builder
	if err := templates.ExecuteTemplate(&text, "countersign/templates/mesh.yaml",
		object{"Values": values, "Chart": chart, "Release": object{"Name": "a", "Namespace": "cs"}}); err != nil {
		t.Fatal(err)
	}
	all, err := split("mesh.yaml", text.String())
	if err != nil {
		t.Fatal(err)
	}
	var got admissionv1.MutatingWebhookConfiguration
	if err := yaml.UnmarshalStrict([]byte(all[1].text), &got); err != nil {
		t.Fatal(err)
	}
	if got.Annotations["admissions.enforcer/disabled"] != "true" {
		t.Errorf("AKS may edit it: the annotations are %v", got.Annotations)
	}
	const name, added = " kubernetes.io/metadata.name", " kubernetes.azure.com/managedby control-plane"
	for _, h := range got.Webhooks {
		want := " countersign.io/mesh" + name + added
		if h.Name == "outside.mesh.countersign.io" {
			want = " countersign.io/mesh" + name
		} else if strings.HasSuffix(h.Name, "token.spire.countersign.io") {
			want = name + added
		}
		keys := ""
		for _, e := range h.NamespaceSelector.MatchExpressions {
			keys += " " + e.Key
		}
		if keys != want {
			t.Errorf("%s selects by%s, want%s", h.Name, keys, want)
		}
	}
}
