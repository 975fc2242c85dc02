package trace

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"unicode/utf8"
)

const example = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"

func TestUntracedIsFree(t *testing.T) {
	refusal, parent := errors.New("no"), ID{Trace: [16]byte{1}, Span: [8]byte{1}}
	for name, tracer := range map[string]*Tracer{"off": nil, "not sampled": New(0)} {
		if n := testing.AllocsPerRun(100, func() {
			ctx, root := tracer.Sample(t.Context(), "root", Server, parent)
			ctx, child := Start(With(ctx, root), "child")
			ctx, call := StartCall(ctx, "call")
			step := Step(ctx, "step")
			step.Set("k", name)
			step.SetInt("n", 1000)
			step.Link(child)
			Of(ctx).ServedBy(call)
			call.SetRequest(name)
			root.End(refusal)
		}); n != 0 {
			t.Errorf("%s: %v allocations", name, n)
		}
	}
}

func TestFamily(t *testing.T) {
	tracer := New(1)
	remote, _ := Parse(example)
	ctx, root := tracer.Sample(t.Context(), "root", Server, remote)
	_, call := StartCall(ctx, "call")
	call.SetRequest("R-1")
	call.End(errors.New("refused"))
	call.End(nil)
	Step(ctx, "later").End(nil)
	root.End(nil)
	if Step(ctx, "after the end") != nil || len(tracer.ended) != 3 {
		t.Fatalf("an ended span has a child, or %d spans ended", len(tracer.ended))
	}
	c, later, r := <-tracer.Ended(), <-tracer.Ended(), <-tracer.Ended()
	if r.ID.Trace != remote.Trace || r.Parent != remote.Span || c.ID.Trace != remote.Trace || c.Parent != r.ID.Span {
		t.Errorf("root %+v, call %+v", r, c)
	}
	if !c.Failed || c.Reason != "refused" || r.Failed || r.Request != "R-1" || later.Request != "R-1" {
		t.Errorf("root %+v, call %+v, later %+v", r, c, later)
	}
}

func TestBounds(t *testing.T) {
	tracer := New(1)
	ctx, root := tracer.Sample(t.Context(), "root", Server, ID{})
	span, huge := Step(ctx, "huge"), "\xff"+strings.Repeat("é", 1000)
	for range 100 {
		span.Set("k", huge)
		span.Link(root)
	}
	span.End(errors.New(huge))
	r := <-tracer.Ended()
	if len(r.Attrs) != maxAttrs || len(r.Links) != maxLinks || len(r.Attrs[0].Text) > maxValue ||
		len(r.Reason) > maxReason || !utf8.ValidString(r.Reason) || !utf8.ValidString(r.Attrs[0].Text) {
		t.Errorf("%+v", r)
	}
	for range QueueLength + 7 {
		Step(ctx, "unread").End(nil)
	}
	if tracer.Dropped() != 7 {
		t.Errorf("%d dropped, want 7", tracer.Dropped())
	}
}

func TestOwnAndFollowedTracesHaveSeparateLimits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tracer, ctx := New(1), context.Background()
		remote, _ := Parse(example)
		for range 3 * PerSecond {
			_, own := tracer.Sample(ctx, "own", Server, ID{})
			own.End(nil)
		}
		for range 3 * PerSecond {
			_, followed := tracer.Follow(ctx, "followed", remote)
			followed.End(nil)
		}
		if n := len(tracer.ended); n != 2*PerSecond {
			t.Errorf("%d traces, want %d", n, 2*PerSecond)
		}
	})
}

func FuzzParse(f *testing.F) {
	for v, valid := range map[string]bool{
		example: true, example[:54] + "0": true, "01" + example[2:] + "-more": true,
		"": false, example + "-more": false, "01" + example[2:] + "x": false, "ff" + example[2:]: false,
		strings.ToUpper(example): false, example[:54] + "g": false,
		"00-" + strings.Repeat("0", 32) + example[35:]: false, example[:36] + strings.Repeat("0", 16) + "-01": false,
	} {
		if id, sampled := Parse(v); (id != ID{}) != valid || sampled != (valid && v[54] == '1') {
			f.Errorf("%q: %v, %v", v, id, sampled)
		}
		f.Add(v)
	}
	f.Fuzz(func(t *testing.T, v string) {
		if id, _ := Parse(v); id != (ID{}) && (&Span{r: Record{ID: id}}).Traceparent()[2:53] != v[2:53] {
			t.Errorf("%q is read as %v", v, id)
		}
	})
}
