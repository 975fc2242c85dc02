package admin

import (
	"bytes"
	"strings"
	"testing"
	"time"
)

func TestProgress(t *testing.T) {
	var b bytes.Buffer
	p := newProgress(&b, "saving")
	p.at(1, 100)
	p.end()
	if b.Len() > 0 {
		t.Errorf("at once: %q", b.String())
	}
	p.last = p.last.Add(-time.Hour)
	p.at(50<<20, 100<<20)
	p.end()
	if got := b.String(); !strings.HasPrefix(got, "saving: 50 MiB of 100 MiB, ") || strings.Count(got, "\n") != 1 ||
		strings.ContainsAny(got, "\r\x1b") {
		t.Errorf("in a pipe: %q", got)
	}
	b.Reset()
	p.bar, p.last = true, p.last.Add(-time.Hour)
	p.at(50<<20, 100<<20)
	p.end()
	if got := b.String(); !strings.Contains(got, "[###############...............]  50%") ||
		!strings.HasSuffix(got, "\n") {
		t.Errorf("on a terminal: %q", got)
	}
}
