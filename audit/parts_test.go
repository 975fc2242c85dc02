package audit

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
)

// together reassembles the details and subjects from all records of a request.
func together(t *testing.T, all []*Record, request string) (details map[string]string, subjects []string) {
	t.Helper()
	details = map[string]string{}
	for _, r := range all {
		if r.RequestID != request {
			continue
		}
		for _, d := range r.Details {
			key := d.Key
			if i := strings.LastIndexByte(key, '_'); i > 0 && len(key) == i+3 && key[i+1] >= '0' && key[i+1] <= '9' {
				key = key[:i]
			}
			details[key] += d.Value
		}
		for _, s := range r.Subjects {
			if !slices.Contains(subjects, s) {
				subjects = append(subjects, s)
			}
		}
	}
	return details, subjects
}

// TestNothingPromisedIsCut: the largest allowed bundle, entry or token is logged completely, in records that each
// release reads.
func TestNothingPromisedIsCut(t *testing.T) {
	list := func(n, size int) (out []string) {
		for i := range n {
			out = append(out, fmt.Sprintf("%0*d", size, i))
		}
		return out
	}
	for name, e := range map[string]Event{
		"eight roots": {
			Subjects: list(1, 9), Details: Details{{"x509_sha256", strings.Join(list(8, 64), " ")}, {"sequence", "3"}},
		},
		"a whole bundle": {
			Subjects: list(1, 9),
			Details: Details{
				{"x509_sha256", strings.Join(list(32, 64), " ")}, {"jwt_kids", strings.Join(list(32, 256), " ")},
				{"url", strings.Repeat("u", 2048)},
			},
		},
		"nine authorities": {Subjects: list(9, 20)},
		"many of both": {
			Subjects: list(50, 2000), Details: Details{{"selectors", strings.Join(list(64, 200), " ")}},
		},
		"not of ASCII": {Details: Details{{"x", strings.Repeat("é\x01", 700)}}},
		"many details": {Details: func() (d Details) { // sorted
			for _, k := range list(40, 3) {
				d = append(d, Detail{"k" + k, k})
			}
			return d
		}()},
	} {
		t.Run(name, func(t *testing.T) {
			dir := privateDir(t)
			l := start(t, dir)
			e.Action, e.Outcome, e.RequestID, e.Who = FederationTake, Attempted, "q", Who{Kind: "self"}
			if err := l.Record(context.Background(), event(1), e, event(2)); err != nil {
				t.Fatal(err)
			}
			if n := l.Stats().Events[Count{FederationTake, Attempted}]; n != 1 {
				t.Errorf("it counts as %d events", n)
			}
			l.stop()
			wantClean(t, dir, nil)
			details, subjects := together(t, records(t, dir), "q")
			for _, d := range e.Details {
				if details[d.Key] != d.Value {
					t.Errorf("%s: %d bytes of %d", d.Key, len(details[d.Key]), len(d.Value))
				}
			}
			if !slices.Equal(subjects, e.Subjects) {
				t.Errorf("%d subjects of %d", len(subjects), len(e.Subjects))
			}
		})
	}
}

// TestLongAudienceIsWhole: a search by a long audience finds the token.
func TestLongAudienceIsWhole(t *testing.T) {
	dir := privateDir(t)
	l := start(t, dir)
	audience := []string{"short", strings.Repeat("a", 512)}
	if err := l.Record(context.Background(),
		Event{Action: IssueJWT, Outcome: OK, RequestID: "q", Audience: audience}); err != nil {
		t.Fatal(err)
	}
	l.stop()
	if details, _ := together(t, records(t, dir), "q"); details["audience"] != strings.Join(audience, " ") {
		t.Errorf("the audience is %q", details["audience"])
	}
}

// TestRefusalsAreCut: input from an unauthenticated caller costs one record of bounded size.
func TestRefusalsAreCut(t *testing.T) {
	dir := privateDir(t)
	l := start(t, dir)
	l.Note("", Event{
		Action: AttestNode, Outcome: Refused, Who: Who{Kind: "guest"}, Subjects: make([]string, 500),
		Details: Details{{"x", strings.Repeat("x", 1<<20)}},
	})
	l.stop()
	got := find(t, dir, AttestNode)
	if len(got) != 1 || len(got[0].Details.Get("x")) > maxDetail || !strings.HasSuffix(got[0].Details.Get("x"), "…") {
		t.Errorf("%d records", len(got))
	}
}

// TestPartsAreBounded, whatever an event has.
func TestPartsAreBounded(t *testing.T) {
	e := Event{
		Action: "a", Outcome: OK, Subjects: make([]string, 100000),
		Details: Details{{"x", strings.Repeat("\x00", 1<<20)}},
	}
	parts := e.parts()
	if len(parts) != maxParts {
		t.Fatalf("%d parts", len(parts))
	}
	for _, p := range parts {
		if line := encode(p, nil); len(line) >= MaxLine {
			t.Errorf("a line of %d bytes", len(line))
		}
	}
}
