package admin

import (
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"countersign.io/countersign/server/member/backups"
)

// progress shows the progress of a long operation: as a bar on a terminal, and otherwise as an occasional line.
type progress struct {
	w     io.Writer
	what  string
	bar   bool
	first time.Time
	last  time.Time
	shown bool
	done  int64
	all   int64
}

const (
	barEvery  = 100 * time.Millisecond
	lineEvery = 5 * time.Second
)

func newProgress(w io.Writer, what string) *progress {
	now := time.Now()
	return &progress{w: w, what: what, bar: isTerminal(w), first: now, last: now}
}

// at records that done of all bytes have been processed. all is 0 while the total is unknown.
func (p *progress) at(done, all int64) {
	p.done, p.all = done, all
	every := lineEvery
	if p.bar {
		every = barEvery
	}
	if now := time.Now(); now.Sub(p.last) >= every {
		p.last = now
		p.show(now)
	}
}

func (p *progress) show(now time.Time) {
	p.shown = true
	rate := float64(p.done) / (1 << 20) / max(now.Sub(p.first).Seconds(), 0.001)
	if !p.bar {
		fmt.Fprintf(p.w, "%s: %s of %s, %.0f MiB/s\n", p.what, bytesOf(p.done), bytesOf(p.all), rate)
		return
	}
	const width = 30
	part := 0.0
	if p.all > 0 {
		part = min(float64(p.done)/float64(p.all), 1)
	}
	n := int(part * width)
	fmt.Fprintf(p.w, "\r%s [%s%s] %3.0f%% %s %.0f MiB/s \x1b[K",
		p.what, strings.Repeat("#", n), strings.Repeat(".", width-n), 100*part, bytesOf(p.done), rate)
}

// end frees the terminal's line for the next output.
func (p *progress) end() {
	if p.bar && p.shown {
		p.show(time.Now())
		fmt.Fprintln(p.w)
	}
}

// readProgress shows on the command's standard error how far a backup has been read.
func readProgress(cmd *cobra.Command) backups.Progress {
	return func(stage string, r io.Reader, size int64) (io.Reader, func()) {
		p := newProgress(cmd.ErrOrStderr(), stage)
		return &progressReader{r: r, p: p, all: size}, p.end
	}
}

// progressReader reports how many bytes have been read.
type progressReader struct {
	r   io.Reader
	p   *progress
	n   int64
	all int64
}

func (r *progressReader) Read(b []byte) (int, error) {
	n, err := r.r.Read(b)
	r.n += int64(n)
	r.p.at(r.n, r.all)
	return n, err
}
