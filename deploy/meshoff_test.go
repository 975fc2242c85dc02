package deploy

import (
	"fmt"
	"io"
	"strings"
	"testing"
	"text/template"
)

func TestTurningTheMeshOffTakesAValue(t *testing.T) {
	type object = map[string]any
	for name, c := range map[string]struct {
		mesh                       object
		running, labelled, refused bool
	}{
		"forgotten":            {object{}, true, true, true},
		"null":                 {object{"enabled": nil}, true, true, true},
		"kept":                 {object{"enabled": true}, true, true, false},
		"turned off":           {object{"enabled": false}, true, true, false},
		"no namespace uses it": {object{}, true, false, false},
		"it is off already":    {object{}, false, true, false},
	} {
		chart, values, err := prepare(&Options{Values: object{"trustDomain": "example.org", "mesh": c.mesh}})
		if err != nil {
			t.Fatal(err)
		}
		templates, _, err := parse(chart)
		if err != nil {
			t.Fatal(err)
		}
		namespaces := []any{object{"metadata": object{"name": "default"}}}
		if c.labelled {
			namespaces = append(namespaces,
				object{"metadata": object{"name": "shop", "labels": object{"countersign.io/mesh": "strict"}}})
		}
		templates.Funcs(template.FuncMap{"lookup": func(_, kind, _, _ string) object {
			if kind == "Service" && !c.running {
				return object{}
			}
			return object{"items": namespaces}
		}})
		err = templates.ExecuteTemplate(io.Discard, "countersign/templates/mesh.yaml",
			object{"Values": values, "Chart": chart, "Release": object{"Namespace": "countersign"}})
		if (err != nil) != c.refused || c.refused && !strings.Contains(fmt.Sprint(err), "mesh: shop. Set") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestNotesNameTheCheckBeforeUninstalling(t *testing.T) {
	type object = map[string]any
	for _, agents := range []bool{true, false} {
		chart, values, err := prepare(&Options{Values: object{
			"trustDomain": "example.org", "mesh": object{"enabled": true}, "agent": object{"enabled": agents},
		}})
		if err != nil {
			t.Fatal(err)
		}
		templates, _, err := parse(chart)
		if err != nil {
			t.Fatal(err)
		}

		var notes strings.Builder
		err = templates.ExecuteTemplate(&notes, "countersign/templates/NOTES.txt",
			object{"Values": values, "Chart": chart, "Release": object{"Namespace": "countersign"}})
		if want := "uninstall kube --check -n countersign"; err != nil || !strings.Contains(notes.String(), want) {
			t.Errorf("with agents: %t, the notes lack %q (%v):\n%s", agents, want, err, &notes)
		}
	}
}
