//go:build integration

package faults

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/mesh"
)

type colorStep struct {
	Color string
	Value float64
}

// healthPanel is a panel that can be green.
type healthPanel struct {
	Title       string
	Targets     []panelQuery
	FieldConfig struct {
		Defaults struct{ Thresholds struct{ Steps []colorStep } }
	}
}

func healthPanels(t *testing.T) (all []healthPanel) {
	files, _ := filepath.Glob(filepath.Join(monitoringFiles, "dashboards/*.json"))
	for _, file := range files {
		var d struct{ Panels []healthPanel }
		raw, err := os.ReadFile(file)
		if err := errors.Join(err, json.Unmarshal(raw, &d)); err != nil {
			t.Fatal(err)
		}
		all = append(all, d.Panels...)
	}

	return slices.DeleteFunc(all, func(p healthPanel) bool {
		isGreen := func(s colorStep) bool { return s.Color == "green" }
		return !slices.ContainsFunc(p.FieldConfig.Defaults.Thresholds.Steps, isGreen)
	})
}

// colorOf applies a panel's thresholds to its query's result. As in Grafana, no data gets the first colour.
func (w *watchedWorld) colorOf(p healthPanel) string {
	var data struct{ Result []struct{ Value [2]any } }
	w.Must(w.ask("query", url.Values{"query": {p.Targets[0].Expr}}, &data))
	if len(data.Result) > 1 {
		w.T.Fatalf("%s has the results %v, want at most one", p.Title, data.Result)
	}

	steps := p.FieldConfig.Defaults.Thresholds.Steps
	color := steps[0].Color
	for _, r := range data.Result {
		value, err := strconv.ParseFloat(fmt.Sprint(r.Value[1]), 64)
		w.Must(err)
		for _, step := range steps[1:] {
			if value >= step.Value {
				color = step.Color
			}
		}
	}
	return color
}

// awaitColors waits until the named panels have their colours, where an empty one means any. The others must all be
// green, or none of them.
func (w *watchedWorld) awaitColors(when string, named map[string]string, othersGreen bool) {
	panels := healthPanels(w.T)
	for title := range named {
		if !slices.ContainsFunc(panels, func(p healthPanel) bool { return p.Title == title }) {
			w.T.Fatalf("no panel that can be green has the title %q", title)
		}
	}

	w.Eventually("the panels have the right colours "+when, func() error {
		var wrong []error
		for _, p := range panels {
			got := w.colorOf(p)
			right := (got == "green") == othersGreen
			if want, ok := named[p.Title]; ok {
				right = got == want || want == ""
			}
			if !right {
				wrong = append(wrong, fmt.Errorf("%s has the colour %q", p.Title, got))
			}
		}
		return errors.Join(wrong...)
	})
}

// TestDashboardsInOutages kills one kind of process after another. Another of the same kind stays up, because its
// healthy value must not hide the dead one.
func TestDashboardsInOutages(t *testing.T) {
	w := newWatchedWorld(t, 3, harness.NewCompanyPKI(t).YAML())
	w.addProxies()
	second := w.Agent()
	w.targets["agents"] = append(w.targets["agents"], second.Health)
	w.targets["proxies"] = append(w.targets["proxies"], w.scraper.Address) // both ports in one job, as in the chart
	w.endpoints = map[string]string{w.scraper.Address: mesh.MetricsPortName}

	// Prometheus has no metric of these jobs, as after an outage of days, while other jobs of each kind are healthy.
	w.watch("", "countersign-members-east", "countersign/countersign-agent", "countersign-proxy")
	w.awaitColors("beside jobs that have never answered", map[string]string{
		"Disconnected agents": "red", "Proxies not ready": "red", "Proxies without agent": "red",
		"Needs attention": "red", "Members issuing": "green", "Leaders": "green", "Failure tolerance": "green",
	}, false)

	w.watch("", "countersign/another-product")
	w.Eventually("the other product is down", func() error { return w.has("up == 0") })
	w.awaitColors("while all is well", nil, true)

	w.scraper.Kill()
	w.Eventually("the named port is down", func() error { return w.has(`up{job="proxies"} == 0`) })
	w.awaitColors("while only a healthy proxy's named port does not answer", nil, true)

	second.Kill()
	w.callers["web"].Kill()
	want := map[string]string{"Disconnected agents": "red", "Proxies not ready": "red", "Proxies without agent": "red"}
	w.awaitColors("without an agent and a proxy", want, true)

	// These two green panels count the members that do answer.
	w.Members[2].Kill()
	want["Needs attention"], want["Members issuing"], want["Leaders"] = "red", "green", "green"
	w.awaitColors("without a member", want, false)

	w.Members[0].Kill()
	w.Members[1].Kill()
	want["Members issuing"], want["Leaders"] = "red", "red"
	w.awaitColors("without any member", want, false)

	w.targets = nil
	w.watch("")
	w.awaitColors("without any data", nil, false)
}

// Service discovery drops a member whose pod is deleted, so Prometheus does not even report it as down.
func TestDashboardsWithAnUndiscoveredMember(t *testing.T) {
	w := newWatchedWorld(t, 3, "")
	w.targets["members"] = w.targets["members"][:2]
	w.watch("")

	w.awaitColors("with two of three members", map[string]string{
		"Needs attention": "red", "Members issuing": "green", "Leaders": "", "Disconnected agents": "green",
	}, false)
}
