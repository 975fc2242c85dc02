package audit

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
)

// Whatever the limit and the effort, the pages together are what a forward query finds.
func TestNewestPagesThroughFiles(t *testing.T) {
	l := start(t, privateDir(t), func(c *Config) { c.MaxSize = 3 * block })
	for batch := range 12 {
		var events []Event
		for i := range 20 {
			e := Event{Action: IssueX509, Outcome: OK, Subjects: []string{fmt.Sprint("spiffe://td/w", i)}}
			for d := range 8 {
				e.Details = append(e.Details, Detail{fmt.Sprint("d", d), strings.Repeat("x", 900)})
			}
			if i == batch {
				e.Outcome, e.Subjects = Refused, []string{"a\"\u202eb"}
			}
			events = append(events, e)
		}
		if err := l.Record(t.Context(), events...); err != nil {
			t.Fatal(err)
		}
	}
	files, _ := listFiles(l.dir)
	if len(files) < 2 {
		t.Fatalf("%d files: want several", len(files))
	}
	for _, q := range []Back{
		{Filter: Filter{Identity: "spiffe://td/w1"}, Limit: 3, Effort: 1 << 30},
		{Filter: Filter{Outcome: Refused}, Limit: 100, Effort: 1},
		{Filter: Filter{Subject: "\"\u202e"}, Limit: 5, Effort: 1 << 30},
	} {
		var want, got []uint64
		_ = l.Query(t.Context(), Query{Filter: q.Filter}, func(line []byte) error {
			r, _ := Parse(line)
			if action, outcome := KindOf(line); action != r.Action || outcome != r.Outcome {
				t.Errorf("KindOf: %q, %q", action, outcome)
			}
			want = append(want, r.Seq)
			return nil
		})
		pages := 0
		for more := true; more; more = q.Before != 0 {
			found, err := l.Newest(t.Context(), q)
			if pages++; err != nil || pages > 100 {
				t.Fatal(err, pages)
			}
			for _, r := range found.Records {
				got = append(got, r.Seq)
			}
			q.Before = found.Next
		}
		if slices.Reverse(got); len(want) < 11 || len(want) > 12 || pages < 3 || !slices.Equal(got, want) {
			t.Errorf("%+v: %v in %d pages, want %v", q, got, pages, want)
		}
	}

	// A line without an end is reported, and is not read for ever.
	if err := os.WriteFile(l.files.path(files[0]), []byte(strings.Repeat("x", 2*block)+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	_, err := l.Newest(t.Context(), Back{Filter: Filter{Who: "nobody"}, Limit: 1, Effort: 1 << 30})
	if err == nil || !strings.Contains(err.Error(), "audit verify") {
		t.Errorf("a damaged file: %v", err)
	}
}
