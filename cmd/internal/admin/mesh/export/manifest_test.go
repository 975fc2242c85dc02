package export

import (
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/mesh"
)

func TestLongNamesFitAndStayApart(t *testing.T) {
	seen := map[string]bool{}
	for n := 55; n <= 63; n++ {
		name := strings.Repeat("a", n)
		data, err := Manifest(name+".shop", nil)
		var s corev1.Service
		if err != nil || yaml.UnmarshalStrict(data, &s) != nil || s.Annotations[mesh.AnnotationExport] != name {
			t.Fatalf("%s: %v", data, err)
		}
		if _, err := mesh.ParseService(s.Name + ".shop"); err != nil || seen[s.Name] {
			t.Errorf("%s: %v", s.Name, err)
		}
		seen[s.Name] = true
	}
}

func TestImportIsAServiceWithoutASelector(t *testing.T) {
	data, err := ImportManifest("db.shop", Import{
		Gateways: []string{"[2001:db8::1]:1", "a.example.org:2"}, IDs: []string{"spiffe://example.org/db"},
		Ports: []string{"2", "1", "2"}, As: "no.007", // YAML would take these for a truth value and a number
	})
	var s corev1.Service
	if err != nil || yaml.UnmarshalStrict(data, &s) != nil || s.Name+s.Namespace != "no007" || s.Spec.Selector != nil ||
		len(s.Spec.Ports) != 2 || s.Annotations[mesh.AnnotationImportGateway] != "[2001:db8::1]:1,a.example.org:2" {
		t.Errorf("%s: %v", data, err)
	}
}

func TestGatewayNamesAreBounded(t *testing.T) {
	if address := strings.Repeat("a", 253) + ":1"; checkGateway(address) != nil || checkGateway("a"+address) == nil {
		t.Error("the longest host does not have 253 characters")
	}
}
