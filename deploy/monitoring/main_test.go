//lint:file-ignore SA1019 Only the newest Grafana reads the successor of the classic dashboard format.

package main

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/grafana/grafana-foundation-sdk/go/cog"
	"github.com/grafana/grafana-foundation-sdk/go/cog/plugins"
	"github.com/grafana/grafana-foundation-sdk/go/dashboard"
)

func generated(t *testing.T) map[string][]byte {
	t.Helper()
	files, err := generate()
	if err != nil || len(files) != 6 {
		t.Fatalf("%d dashboards: %v", len(files), err)
	}
	return files
}

func TestCommittedFilesAreCurrent(t *testing.T) {
	files := generated(t)
	for name, want := range files {
		if got, err := os.ReadFile(filepath.Join(folder, name)); !bytes.Equal(got, want) {
			t.Errorf("%s is out of date: go run -C deploy/monitoring . (%v)", name, err)
		}
	}
	if there, err := os.ReadDir(folder); len(there) != len(files) {
		t.Errorf("%s holds %v, and %d are generated (%v)", folder, there, len(files), err)
	}
}

// faults checks a dashboard by Grafana's own schemas. The SDK's strict decoder refuses unknown fields and missing
// ones, and reports success as an empty list of errors.
func faults(text []byte) error {
	var d dashboard.Dashboard
	err := d.UnmarshalJSONStrict(text)
	if list, ok := err.(cog.BuildErrors); err != nil && (!ok || len(list) > 0) {
		return err
	}
	return d.Validate()
}

func TestSchema(t *testing.T) {
	plugins.RegisterDefaultPlugins()
	for name, text := range generated(t) {
		if err := faults(text); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		for _, field := range []string{`"refresh"`, `"gridPos"`, `"legendFormat"`, `"showLegend"`} {
			if faults(bytes.Replace(text, []byte(field), []byte(`"unknown"`), 1)) == nil {
				t.Errorf("%s: an unknown field passes in the place of %s", name, field)
			}
		}
	}
}

func TestPanels(t *testing.T) {
	for name, text := range generated(t) {
		var d struct {
			Panels []struct {
				Title, Description string
				GridPos            struct{ X, Y, W, H int }
				Targets            []struct{ Expr string }
			}
		}
		if err := json.Unmarshal(text, &d); err != nil {
			t.Fatal(err)
		}
		area, bottom := 0, 0
		for _, p := range d.Panels {
			area, bottom = area+p.GridPos.W*p.GridPos.H, max(bottom, p.GridPos.Y+p.GridPos.H)
			if p.Title == "" || p.Description == "" || len(p.Targets) == 0 {
				t.Errorf("%s: %q needs a title, a description and a query", name, p.Title)
			}
			for _, q := range p.Targets {
				if strings.Contains(q.Expr, ":countersign_") {
					t.Errorf("%s: %q is empty without the recording rules", name, p.Title)
				}
			}
		}
		if area == 0 || area != bottom*gridWidth {
			t.Errorf("%s: the panels leave gaps", name)
		}
	}
}

// Grafana's node graph ignores a field that is only renamed to mainstat.
func TestNodeGraphGetsAFieldForItsNumbers(t *testing.T) {
	var got []string
	for _, text := range generated(t) {
		var d struct {
			Panels []struct {
				Type            string
				Transformations []struct {
					ID      string
					Options struct{ Alias string }
				}
			}
		}
		if err := json.Unmarshal(text, &d); err != nil {
			t.Fatal(err)
		}
		for _, p := range d.Panels {
			for _, step := range p.Transformations {
				if p.Type == "nodeGraph" {
					got = append(got, step.ID, step.Options.Alias)
				}
			}
		}
	}
	if want := "calculateField mainstat"; strings.Join(got, " ") != want {
		t.Errorf("the node graph's transformations are %q, want %q", got, want)
	}
}
