package main

import (
	"regexp"
	"strings"
	"testing"
)

// TestREADMEHasThePublishedFigures compares the README's table with the figures behind the page of benchmarks.
func TestREADMEHasThePublishedFigures(t *testing.T) {
	p, err := readPublished("../..")
	if err != nil {
		t.Fatal(err)
	}

	// These are the README's rows, in order. Each pattern finds the figure in both products' measurements.
	sources := []struct{ key, pattern string }{
		{"x509-batch", `(\S+ sig)`},
		{"entry-created", `p50 (\S+ m?s)`},
		{"nodes-restart", `(\S+ s);`},
		{"nodes-rest", `servers: .*?(\S+ MiB)`},
		{"nodes-rest", `an agent: .*?(\S+ MiB)`},
	}
	_, section, _ := strings.Cut(readPage(t, "../..", "README.md"), "\n## Performance\n")
	section, _, _ = strings.Cut(section, "\n## ")
	lines := regexp.MustCompile(`(?m)^\| (.+) \| (.+) \| (.+) \|$`).FindAllStringSubmatch(section, -1)
	if len(lines) != 2+len(sources) {
		t.Fatalf("the README's table has %d lines, want its head and %d rows", len(lines), len(sources))
	}

	peer, rows := lines[0][3], lines[2:]
	for i, source := range sources {
		measured, what, cells := p.Rows[source.key], rows[i][1], rows[i][2:]
		if !strings.HasPrefix(measured.Peer, peer+",") {
			t.Errorf("%s: the README names %s, but the benchmarks have %q", what, peer, measured.Peer)
		}
		for column, text := range []string{measured.Figure, measured.Peer} {
			want := regexp.MustCompile(source.pattern).FindStringSubmatch(text)
			if want == nil || !strings.HasPrefix(cells[column], want[1]) {
				t.Errorf("%s: the README has %q, but the benchmarks have %q", what, cells[column], text)
			}
		}
	}
}
