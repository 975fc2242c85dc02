package diagnostics

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"io"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
)

func newSource() Source {
	return Source{
		Program: "agent", Version: "v1", Settings: Settings{"health": ":1"},
		Metrics: func(w io.Writer) error { _, err := io.WriteString(w, "up 1\n"); return err },
		Ready:   func() error { return errors.New("no member at https://me:s3cret@a.test") },
		Notes:   []func() []string{func() []string { return []string{"the disk is full"} }},
	}
}

func newCollector(s Source) *Collector { return NewCollector(s, slog.New(slog.DiscardHandler)) }

func gunzip(t *testing.T, data []byte) []byte {
	t.Helper()
	r, err := gzip.NewReader(bytes.NewReader(data))
	if err == nil {
		data, err = io.ReadAll(r)
	}
	if err != nil {
		t.Fatal(err)
	}
	return data
}

// unpack returns the files of an archive, and the profiles among them without their compression.
func unpack(t *testing.T, a *Archive, otherwise string) map[string]string {
	t.Helper()
	var b bytes.Buffer
	if err := a.Write(&b, a.Index(otherwise)); err != nil {
		t.Fatal(err)
	}
	files := map[string]string{}
	for r := tar.NewReader(bytes.NewReader(gunzip(t, b.Bytes()))); ; {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			return files
		} else if err != nil || h.Mode != 0o600 {
			t.Fatalf("%v: %v", h, err)
		}
		data, _ := io.ReadAll(r)
		if strings.HasSuffix(h.Name, ".pprof") {
			data = gunzip(t, data)
		}
		files[strings.TrimPrefix(h.Name, "debug/")] = string(data)
	}
}

//go:noinline
func largeAllocation(text string) []byte { return append(make([]byte, 0, 32<<20), text...) }

func TestCapture(t *testing.T) {
	t.Setenv("TOKEN", "s3cret")
	kept := largeAllocation("s3cret")
	var a Archive
	if err := newCollector(newSource()).Capture(t.Context(), MinDuration, "test", a.Add); err != nil {
		t.Fatal(err)
	}
	files := unpack(t, &a, "")
	for name, want := range map[string]string{
		indexFile: `"missing": []`, processFile: `"version": "v1"`, settingsFile: `"health": ":1"`,
		// The profiles name functions, so they need no program, and the heap was sampled before the capture.
		heapBeforeFile: "largeAllocation", heapFile: "largeAllocation", cpuFile: "nanoseconds",
		goroutineBeforeFile: "diagnostics.TestCapture", goroutineFile: "diagnostics.TestCapture",
		metricsBeforeFile: "up 1", metricsFile: "up 1", StatusFile: "no member", FindingsFile: "the disk is full",
	} {
		if !strings.Contains(files[name], want) || strings.Contains(files[name], string(kept)) {
			t.Errorf("%s: want %q and no secret, got %.300q", name, want, files[name])
		}
	}
	if len(files) != len(allParts)+1 {
		t.Errorf("got %d files, want the index and %v", len(files), allParts)
	}
}

func TestCaptureRefusesDuration(t *testing.T) {
	for _, d := range []time.Duration{-time.Second, 0, MinDuration - 1, MaxDuration + 1} {
		if err := newCollector(newSource()).Capture(t.Context(), d, "", nil); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("%v: %v", d, err)
		}
	}
}

func TestOneCaptureAtATime(t *testing.T) {
	c, enough := newCollector(newSource()), errors.New("enough")
	for range 2 { // a capture that was broken off leaves the next one free
		err := c.Capture(t.Context(), MaxDuration, "", func(p Part) error {
			if err := c.Capture(t.Context(), MinDuration, "", nil); !errors.Is(err, identity.ErrPrecondition) {
				t.Errorf("a second capture: %v", err)
			}
			if p.Name == metricsBeforeFile {
				return enough
			}
			return nil
		})
		if !errors.Is(err, enough) {
			t.Fatalf("got %v, want the client's error", err)
		}
	}
}

func TestFailedPartIsNamed(t *testing.T) {
	s := newSource()
	s.Metrics = func(w io.Writer) error { io.WriteString(w, "half"); return errors.New("broken") }
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	var a Archive
	err := newCollector(s).Capture(ctx, MaxDuration, "", func(p Part) error {
		if p.Name == metricsBeforeFile {
			interrupt()
		}
		return a.Add(p)
	})
	missing := a.Index("interrupted").Missing
	if !errors.Is(err, context.Canceled) || len(missing) != 7 ||
		!slices.Equal(missing[:2], []Gap{{metricsBeforeFile, "broken"}, {cpuFile, "interrupted"}}) {
		t.Fatalf("%v, with the gaps %v", err, missing)
	}
	if files := unpack(t, &a, "interrupted"); len(files) != 5 || !strings.Contains(files[indexFile], "broken") {
		t.Errorf("got %d files, with the index %s", len(files), files[indexFile])
	}
}

func TestStuckPartIsGivenUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		release := make(chan struct{})
		defer close(release)
		p := step{metricsFile, unlessStuck(func(io.Writer) error { <-release; return nil })}.run(t.Context())
		if !strings.Contains(p.Error, "did not answer within") {
			t.Errorf("got %+v", p)
		}
	})
}

func TestArchiveRefusesOddParts(t *testing.T) {
	var a Archive
	if err := a.Add(Part{Name: "mutex.pprof"}); err != nil {
		t.Errorf("a part of a newer release: %v", err)
	}
	for _, name := range []string{"", "..", "a/../../b", "/a", "-a", "a\nb", `a\b`, indexFile, "mutex.pprof"} {
		if a.Add(Part{Name: name}) == nil {
			t.Errorf("%q was accepted", name)
		}
	}
	if a.bytes = maxBytes; a.Add(Part{Name: "large", Data: []byte{0}}) == nil {
		t.Error("a byte too many was accepted")
	}
}
