package main

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/pprof/profile"
)

// writeProfile writes one sample, in which main.a was called by main.b, and that by main.c.
func writeProfile(t *testing.T, address uint64) string {
	program := &profile.Mapping{ID: 1, File: "/home/somebody/countersign"}
	cpu := &profile.ValueType{Type: "cpu", Unit: "nanoseconds"}
	p := &profile.Profile{
		SampleType: []*profile.ValueType{{Type: "samples", Unit: "count"}, cpu}, PeriodType: cpu,
		Mapping: []*profile.Mapping{program}, Comments: []string{"somebody"},
	}
	for i, name := range []string{"main.a", "main.b", "main.c"} {
		id := uint64(i + 1)
		f := &profile.Function{ID: id, Name: name, Filename: "/home/somebody/main.go", StartLine: 10}
		p.Function = append(p.Function, f)
		p.Location = append(p.Location, &profile.Location{
			ID: id, Mapping: program, Address: address + id, Line: []profile.Line{{Function: f, Line: 12}},
		})
	}
	p.Sample = []*profile.Sample{
		{Location: p.Location, Value: []int64{3, 30}, Label: map[string][]string{"user": {"somebody"}}},
	}
	var out bytes.Buffer
	file := filepath.Join(t.TempDir(), "cpu.pprof")
	if err := p.Write(&out); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(file, out.Bytes(), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

func TestMergeKeepsOnlyCallSites(t *testing.T) {
	p, err := merge([]string{writeProfile(t, 1000), writeProfile(t, 2000)})
	if err != nil {
		t.Fatal(err)
	}
	if len(p.Sample) != 1 || !slices.Equal(p.Sample[0].Value, []int64{6}) || len(p.Sample[0].Location) != 2 {
		t.Fatalf("want one call with 6 samples, got\n%v", p)
	}
	if l := p.Sample[0].Location[1].Line[0]; l.Function.Name != "main.b" || l.Line-l.Function.StartLine != 2 {
		t.Errorf("want a call in the second line of main.b, got\n%v", p)
	}
	if strings.Contains(p.String(), "somebody") {
		t.Errorf("the profile names its machine:\n%v", p)
	}
	if _, err := merge(nil); err == nil {
		t.Error("an empty profile would replace the one in use")
	}
}

// No test builds with the profile, so this one must notice a file that is broken or was made in another way.
func TestCommittedProfile(t *testing.T) {
	data, err := os.ReadFile("../../" + target)
	if err != nil {
		t.Fatal(err)
	}
	p, err := profile.ParseData(data)
	if err != nil {
		t.Fatal(err)
	}
	text := p.String()
	if len(data) > 200<<10 || text != reduce(p).String() {
		t.Errorf("%s has %d bytes, or more than the compiler needs: run make pgo", target, len(data))
	}
	for _, pkg := range []string{"ca", "server/identities/issuance", "workloadapi", "mesh/proxy"} {
		if !strings.Contains(text, "countersign.io/countersign/"+pkg+".") {
			t.Errorf("%s has no sample of package %s: run make pgo", target, pkg)
		}
	}
	if found, _ := filepath.Glob("../../cmd/*/default.pgo"); len(found) > 0 {
		t.Errorf("with %v, every build of a program would compile all its packages again", found)
	}
}
