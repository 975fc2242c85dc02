package main

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/bench/gauge"
)

func wantText(t *testing.T, text string, present bool, parts ...string) {
	t.Helper()
	for _, p := range parts {
		if strings.Contains(text, p) != present {
			t.Errorf("%q: want present = %v in\n%s", p, present, text)
		}
	}
}

func TestRunsReplaceTheirOwnRows(t *testing.T) {
	root := copyOfPages(t)
	run := func(cpu, only string, got map[string]float64) string {
		b := &bench{rows: table(), results: map[string]*result{}, only: regexp.MustCompile(only), stderr: io.Discard}
		b.root = root
		for key, x := range got {
			b.result(key).add(check{got: x, bar: 5}, "%s is %v", key, x)
			if x < 0 {
				b.result(key).err = errors.New("it failed")
			}
		}
		err := b.publish(machine{cpu: cpu})
		text, readErr := os.ReadFile(filepath.Join(root, pageFile))
		if err := errors.Join(err, readErr); err != nil {
			t.Fatal(err)
		}
		return string(text)
	}
	wantText(t, run("aaa", "", map[string]float64{"jwt": 9, "taint": 1, "authz": 2}), true, "jwt is 9", "aaa")

	page := run("aaa", "^jwt$", map[string]float64{"jwt": 3, "taint": 7}) // taint was not asked for
	wantText(t, page, true, "| jwt is 3 |", "| taint is 1 |")
	wantText(t, run("aaa", "", map[string]float64{"authz": 1, "taint": -1}), true, "authz is 1", "taint is 1")
	wantText(t, run("eee", "", map[string]float64{"scrape": 1}), false, "eee") // the page has no such row

	page = run("bbb", "^jwt$", map[string]float64{"jwt": 4})
	wantText(t, page, true, "jwt is 4", "bbb")
	wantText(t, page, false, "aaa", "taint is", "| Replacing 5,000 SVIDs")
}

func TestAMeasuredPeerGoesWithItsRun(t *testing.T) {
	root := copyOfPages(t)
	for _, peer := range []string{"SPIRE 9, same run: 7 us", ""} {
		b := &bench{root: root, rows: table(), results: map[string]*result{}, only: regexp.MustCompile("jwt")}
		b.stderr, b.result("jwt").peer = io.Discard, peer
		b.result("jwt").add(check{}, "1 us")
		err := b.publish(machine{})
		page, readErr := os.ReadFile(filepath.Join(root, pageFile))
		if err := errors.Join(err, readErr); err != nil {
			t.Fatal(err)
		}
		wantText(t, string(page), peer != "", "| 1 us | SPIRE 9, same run: 7 us |")
		wantText(t, string(page), peer == "", "| 1 us |\n")
	}
}

func TestSPIRENeedsBothPrograms(t *testing.T) {
	for _, c := range [][3]string{{"", "", ""}, {"a", "", "SPIRE_AGENT"}, {"/absent", "/absent", "SPIRE_SERVER"}} {
		t.Setenv("SPIRE_SERVER", c[0])
		t.Setenv("SPIRE_AGENT", c[1])
		if p, err := spireFromEnv(t.Context()); p != nil || (err == nil) != (c[2] == "") ||
			err != nil && !strings.Contains(err.Error(), c[2]) {
			t.Errorf("%q: %v, %v", c, p, err)
		}
	}
}

func TestABusyHostIsToldAndExcusesNothing(t *testing.T) {
	b := &bench{rows: table(), results: map[string]*result{}, only: regexp.MustCompile("")}
	for key, percent := range map[string]float64{"jwt": 24, "authz": 1} {
		b.result(key).add(check{got: 9, bar: 5}, "9")
		b.result(key).note("a detail")
		b.noteStolen([]string{key}, percent)
	}
	var out strings.Builder
	b.print(&out, machine{})
	wantText(t, out.String(), true, "the host took 24 %", "jwt: SHORT", "jwt: a detail")
	wantText(t, out.String(), false, "the host took 1 %")
}

func TestThePageShowsEachRowOnce(t *testing.T) {
	p, err := readPublished("../..")
	page, renderErr := p.render("../..", table())
	text, readErr := os.ReadFile("../../" + pageFile)
	if err := errors.Join(err, renderErr, readErr); err != nil {
		t.Fatal(err)
	}
	if page != string(text) {
		t.Errorf("%s is out of date: run go run ./integration/bench page", pageFile)
	}
	for _, r := range table() {
		if _, measured := p.Rows[r.key]; !measured {
			continue
		}
		if n := strings.Count(page, "| "+r.what+" |"); n != 1 {
			t.Errorf("page.md.tmpl shows the row %s %d times", r.key, n)
		}
		delete(p.Rows, r.key)
	}
	if len(p.Rows) > 0 {
		t.Errorf("%s has figures without a row: %v", publishedFile, p.Rows)
	}
	notes := regexp.MustCompile(`\b(moonshot|bars?|SHORT|the host took|dirty|commit \w{7,})\b`)
	if word := notes.FindString(page); word != "" {
		t.Errorf("the page says %q, which belongs in the terminal", word)
	}
}

// madeUpDay costs the members cost in each step, which takes a second. The load takes own.
func madeUpDay(workloads int, cost, own time.Duration) *outcome {
	o := &outcome{workloads: workloads, agents: 1, ttl: time.Minute, svids: 1, auditBytes: 1 << 10}
	o.limit, o.cgroupPeak, o.peak = 1024, 900, gauge.Memory{Anon: 300, Peak: 400}
	for _, r := range append(stepRows(), stepRow{key: "rest"}) {
		s := &step{key: r.key, took: time.Second, signature: 50, tally: tally{cost, own, cost + own, 1, 0, 0}}
		o.steps = append(o.steps, s)
	}
	return o
}

func TestScaleReport(t *testing.T) {
	noLimit := ""
	report := func(days ...*outcome) string {
		var w strings.Builder
		for _, part := range scaleReport(days, auditCost{256, 1024}, noLimit, machine{cores: 2}) {
			w.WriteString(part.text)
		}
		return w.String()
	}
	small := madeUpDay(1000, time.Second/20, 0)
	page := report(small, madeUpDay(10000, time.Second/2, time.Second/2))
	// 10,000 workloads renew 480,000 times a day, 256 bytes each, at three members
	wantText(t, page, true, "No cost per workload rises", "1.0 s; 1.0 sig | 1.00 |", "| 3.4 GiB |", "4.0 times as much",
		"| 34 GiB |", "limit of 1.0 GiB", "| 300 MiB (400 MiB resident) |", "| 900 MiB; 0 |", "| 10,000 sig |")
	wantText(t, page, false, `\*`, "FAILED", "NaN", "Inf", "no memory limit")
	wantText(t, report(small, madeUpDay(10000, 3*time.Second/4, time.Second)), true, "cost more per", "1.50", `\*`)
	failed := &outcome{workloads: 10000, limit: 1024, oomKills: 1, err: errors.New("3 workloads lost their stream")}
	wantText(t, report(small, failed), true, "10,000 workloads FAILED**: 3 workloads", "One size", "OOM kills: 1",
		"lost** up to 1,000 workloads")
	small.limit, noLimit = 0, "of a reason"
	wantText(t, report(small), true, "no memory limit**, because of a reason")
	wantText(t, report(small), false, "cgroup")
}

func TestOnlyABoundGeneratorGetsAnotherTry(t *testing.T) {
	for _, c := range []struct {
		name          string
		members, own  time.Duration
		fits, agents  int
		failed, noted bool
	}{
		{"no failure", time.Second / 2, 3 * time.Second / 2, 5000, 5000, false, false},
		{"the generator", time.Second / 2, 3 * time.Second / 2, 2500, 2500, false, true},
		{"the generator, to the end", time.Second / 2, 3 * time.Second / 2, 1, 1250, true, true},
		{"the members", 3 * time.Second / 2, time.Second / 2, 2500, 5000, true, false},
		{"an idle machine", 0, time.Second / 2, 2500, 5000, true, false},
	} {
		o := fitDay(5000, 2, func(agents int) *outcome {
			o := madeUpDay(1_000_000, c.members, c.own)
			if o.agents = agents; agents > c.fits {
				o.err = errors.New("too late")
			}
			return o
		})
		if o.agents != c.agents || (o.err != nil) != c.failed || (len(o.notes) > 0) != c.noted {
			t.Errorf("%s: %d agents, error %v, notes %q", c.name, o.agents, o.err, o.notes)
		}
	}
	if o := fitDay(5000, 2, func(agents int) *outcome {
		o := madeUpDay(1_000_000, time.Second/2, 3*time.Second/2)
		o.agents, o.oomKills, o.err = agents, 1, errors.New("killed")
		return o
	}); o.agents != 5000 {
		t.Error("a day with an OOM kill was run again")
	}
}

func TestNoMoonshotIsClaimedThatNothingChecked(t *testing.T) {
	for want, c := range map[string]check{
		"meets": {got: 1, bar: 2}, "meets, moonshot too": {got: 1, bar: 3, moonshot: 2},
		"SHORT": {got: 4, best: 3, bar: 2}, "within the spread of its bar": {got: 3, best: 2, bar: 2}, "no bar": {},
		"SHORT of its moonshot": {got: 3, moonshot: 2},
	} {
		if got := (&result{checks: []check{c}}).verdict(); got != want {
			t.Errorf("%+v: %q, want %q", c, got, want)
		}
	}
}
