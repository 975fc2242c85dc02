package cli

import (
	"fmt"
	"io"
	"time"

	"golang.org/x/term"
)

// IsTerminal reports whether a command's input or output is a terminal.
func IsTerminal(stream any) bool {
	f, ok := File(stream)
	return ok && term.IsTerminal(int(f.Fd()))
}

// Working shows that an operation of unknown duration is running: at once on a terminal, and otherwise as an occasional
// line. The returned function stops the display.
func Working(w io.Writer, what string) (stop func()) {
	return workingEvery(w, what, IsTerminal(w), 100*time.Millisecond, 5*time.Second)
}

func workingEvery(w io.Writer, what string, bar bool, quick, slow time.Duration) (stop func()) {
	every := slow
	if bar {
		every = quick
	}
	ended, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		tick := time.NewTicker(every)
		defer tick.Stop()
		began, shown := time.Now(), false
		for {
			select {
			case <-ended:
				if bar && shown {
					fmt.Fprint(w, "\r\x1b[K")
				}
				return
			case <-tick.C:
			}
			shown = true
			if since := time.Since(began); bar {
				fmt.Fprintf(w, "\r%s: %.1f s \x1b[K", what, since.Seconds())
			} else {
				fmt.Fprintf(w, "%s: %.0f s\n", what, since.Seconds())
			}
		}
	}()
	return func() {
		close(ended)
		<-done
	}
}
