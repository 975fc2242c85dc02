// Package diagnostics collects what the debug commands save of a running member, agent or proxy: sampled profiles,
// metrics, and the settings without secrets. Nothing here reads the process's memory, environment or command line.
//
// The runtime samples the heap from the start of any program that links runtime/pprof, so nothing has to be switched
// on. Never import net/http/pprof, which also serves the command line and stacks with arguments.
package diagnostics

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"runtime"
	"runtime/pprof"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/redact"
)

// The durations of a CPU profile.
const (
	MinDuration     = time.Second
	DefaultDuration = 30 * time.Second
	MaxDuration     = 10 * time.Minute
)

// stuckAfter is how long a capture waits for a part that needs the program's locks.
const stuckAfter = 10 * time.Second

// MaxOverhead is how much longer than its duration a capture takes if all such parts are stuck.
const MaxOverhead = 4 * stuckAfter

// The names of the parts. Those with "before" are collected before the CPU profile.
const (
	processFile         = "process.json"
	settingsFile        = "settings.json"
	goroutineBeforeFile = "goroutine-before.pprof"
	heapBeforeFile      = "heap-before.pprof"
	metricsBeforeFile   = "metrics-before.txt"
	cpuFile             = "cpu.pprof"
	goroutineFile       = "goroutine.pprof"
	metricsFile         = "metrics.txt"
	heapFile            = "heap.pprof"
	StatusFile          = "status.json"
	FindingsFile        = "findings.json"
)

// Part is one file of a capture, or the reason why it is missing.
type Part struct {
	Name  string `json:"name"`
	Data  []byte `json:"data,omitempty"`
	Error string `json:"error,omitempty"`
}

// Source is what a program adds to the runtime's profiles. Its functions may hang.
type Source struct {
	Program  string // member, agent, proxy and so on
	Version  string
	Settings Settings
	Metrics  func(io.Writer) error
	// Ready and Notes are those of the health port. A member leaves them out: its client asks for status and findings
	// by the calls that exist for them.
	Ready func() error
	Notes []func() []string
}

// Collector runs the captures of one process, one at a time.
type Collector struct {
	source Source
	log    *slog.Logger

	mu    sync.Mutex
	until time.Time // when the running capture will end; zero: none runs
}

// NewCollector starts nothing.
func NewCollector(s Source, log *slog.Logger) *Collector { return &Collector{source: s, log: log} }

// CheckDuration refuses a duration that a capture cannot have.
func CheckDuration(d time.Duration) error {
	if d < MinDuration || d > MaxDuration {
		return fmt.Errorf("%w: the diagnostics capture duration is %v, but must be from 1s to 10m",
			identity.ErrInvalid, d)
	}
	return nil
}

// Capture profiles the process for d, and sends each part when it is ready. The caller must have authorized by, which
// is logged. The capture stops when ctx ends or send fails.
func (c *Collector) Capture(ctx context.Context, d time.Duration, by string, send func(Part) error) error {
	if err := CheckDuration(d); err != nil {
		return err
	}
	if err := c.begin(d); err != nil {
		return err
	}
	c.log.Info("capturing profiles", "duration", d, "by", by)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	steps := c.steps(d)
	parts := make(chan Part, len(steps)) // a client that stops reading must not lock out the next one
	go func() {
		defer close(parts)
		defer c.end()
		for _, s := range steps {
			if ctx.Err() == nil {
				parts <- s.run(ctx)
			}
		}
	}()
	for p := range parts {
		if ctx.Err() != nil {
			continue
		}
		if err := send(p); err != nil {
			cancel(err)
		}
	}
	return context.Cause(ctx)
}

func (c *Collector) begin(d time.Duration) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.until.IsZero() {
		return fmt.Errorf("%w: another diagnostics capture is running. Try again in %v", identity.ErrPrecondition,
			max(time.Until(c.until), time.Second).Round(time.Second))
	}
	c.until = time.Now().Add(d)
	return nil
}

func (c *Collector) end() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.until = time.Time{}
}

// collectFunc writes one part.
type collectFunc func(context.Context, io.Writer) error

type step struct {
	name    string
	collect collectFunc
}

func (s step) run(ctx context.Context) Part {
	var b bytes.Buffer
	if err := s.collect(ctx, &b); err != nil {
		return Part{Name: s.name, Error: redact.String(err.Error())}
	}
	return Part{Name: s.name, Data: b.Bytes()}
}

// steps begins with what cannot hang, so that a stuck process has shown its goroutines before anything waits for it.
func (c *Collector) steps(d time.Duration) []step {
	s := &c.source
	steps := []step{
		{processFile, s.process},
		{settingsFile, func(_ context.Context, w io.Writer) error { return writeJSON(w, s.Settings) }},
		{goroutineBeforeFile, goroutineProfile},
		{heapBeforeFile, heapProfile},
		{metricsBeforeFile, unlessStuck(s.metrics)},
		{cpuFile, func(ctx context.Context, w io.Writer) error { return cpuProfile(ctx, w, d) }},
		{goroutineFile, goroutineProfile},
		{metricsFile, unlessStuck(s.metrics)},
		{heapFile, heapProfile},
	}
	if s.Ready != nil {
		steps = append(steps, step{StatusFile, unlessStuck(s.status)}, step{FindingsFile, unlessStuck(s.findings)})
	}
	return steps
}

// unlessStuck gives up on write after stuckAfter. Its goroutine then stays until write returns.
func unlessStuck(write func(io.Writer) error) collectFunc {
	return func(ctx context.Context, w io.Writer) error {
		var b bytes.Buffer
		done := make(chan error, 1)
		go func() { done <- write(&b) }()
		select {
		case err := <-done:
			if err == nil {
				_, err = b.WriteTo(w)
			}
			return err
		case <-time.After(stuckAfter):
			return fmt.Errorf("the process did not answer within %v. To see where it is blocked, read %s",
				stuckAfter, goroutineFile)
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// protobufFormat holds only stacks and counts, with the names of the functions, so it can be read without the program.
// The text format of the goroutine profile would print the values of arguments.
const protobufFormat = 0

func goroutineProfile(_ context.Context, w io.Writer) error {
	return pprof.Lookup("goroutine").WriteTo(w, protobufFormat)
}

func heapProfile(_ context.Context, w io.Writer) error {
	if runtime.MemProfileRate == 0 {
		return errors.New("heap profiling is disabled. Remove memprofilerate=0 from GODEBUG")
	}
	runtime.GC() // the profile is as of the last collection, which may be minutes old
	return pprof.Lookup("heap").WriteTo(w, protobufFormat)
}

func cpuProfile(ctx context.Context, w io.Writer, d time.Duration) error {
	if err := pprof.StartCPUProfile(w); err != nil {
		return err
	}
	defer pprof.StopCPUProfile()
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s *Source) process(_ context.Context, w io.Writer) error {
	return writeJSON(w, map[string]any{
		"program": s.Program, "version": s.Version, "pid": os.Getpid(), "time": time.Now().UTC(),
		"go": runtime.Version(), "platform": runtime.GOOS + "/" + runtime.GOARCH,
		"cpus": runtime.NumCPU(), "gomaxprocs": runtime.GOMAXPROCS(0),
	})
}

func (s *Source) metrics(w io.Writer) error {
	if s.Metrics == nil {
		return errors.New("this process has no metrics")
	}
	return s.Metrics(w)
}

func (s *Source) status(w io.Writer) error {
	if err := s.Ready(); err != nil {
		return writeJSON(w, map[string]any{"ready": false, "not_ready_because": redact.String(err.Error())})
	}
	return writeJSON(w, map[string]any{"ready": true})
}

func (s *Source) findings(w io.Writer) error {
	findings := []map[string]string{}
	for _, notes := range s.Notes {
		for _, note := range notes() {
			findings = append(findings, map[string]string{"what": redact.String(note)})
		}
	}
	return writeJSON(w, map[string]any{"findings": findings})
}

func writeJSON(w io.Writer, v any) error {
	e := json.NewEncoder(w)
	e.SetIndent("", "  ")
	return e.Encode(v)
}
