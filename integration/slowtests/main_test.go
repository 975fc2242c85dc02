package main

import (
	"io/fs"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

func withSuite(source string) fstest.MapFS {
	return fstest.MapFS{
		"shop/a_test.go": {Data: []byte("package shop\n" + source)},
		harnessDir + "/main.go": {Data: []byte(`package harness
			func SlowEnabled() bool        { return os.Getenv("SLOW") != "" }
			func Slow(t *testing.T)        { SlowEnabled() }
			func NewDatabase(t *testing.T) { Slow(t, "mysql") }`)},
	}
}

func TestFindsSlowTestsAndTheirTools(t *testing.T) {
	got, err := slowTests(withSuite(`
		func TestMain(m *testing.M)    { harness.SlowEnabled() }
		func TestQuick(t *testing.T)   { harness.NeedRoot(t) }
		func TestDirect(t *testing.T)  { harness.Slow(t, "vault", "apt:jq"); harness.Slow(t, "vault") }
		func TestFixture(t *testing.T) { harness.NewDatabase(t) }
		func TestPartly(t *testing.T)  { if harness.SlowEnabled() {} }
		func TestTable(t *testing.T)   { for range parts {} }
		var parts = []func(*play){(*play).start}
		func (p *play) start() { harness.Slow(p.T, "envoy") }`), "shop")

	want := []string{
		"shop/TestDirect apt:jq vault", "shop/TestFixture mysql", "shop/TestPartly", "shop/TestTable envoy",
	}
	if err != nil || !slices.Equal(got, want) {
		t.Errorf("slow tests = %q, %v, want %q", got, err, want)
	}
}

func TestRejectsComputedTools(t *testing.T) {
	_, err := slowTests(withSuite(`func TestA(t *testing.T) { harness.Slow(t, tools...) }`), "shop")
	if err == nil || !strings.Contains(err.Error(), "shop/a_test.go:2:") {
		t.Errorf("error = %v, want one with the position of the call", err)
	}
}

// The shards run only weekly, so this test reports at once what would keep them from starting.
func TestReadsEverySuite(t *testing.T) {
	root := os.DirFS("../..")
	suites, err := fs.Glob(root, "integration/suites/*")
	if err != nil {
		t.Fatal(err)
	}

	var all []string
	for _, dir := range append(suites, "integration/simulation") {
		lines, err := slowTests(root, dir)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, lines...)
	}

	for _, want := range []string{"faults/TestFaultDamage", "upgrade/TestSkewWithNextRelease", "simulation/TestAged"} {
		if !slices.Contains(all, want) {
			t.Errorf("the slow tests lack %s", want)
		}
	}
}
