package cli

import (
	"fmt"
	"io"
	"time"
)

// statusEvery is the time between two lines of progress in a file or a pipe, where they stay.
const statusEvery = 5 * time.Second

// StatusLine shows how far a long operation has come. On a terminal, each text replaces the one before. Elsewhere, it
// writes an occasional line, and none if the operation is short.
type StatusLine struct {
	to       io.Writer
	terminal bool
	visible  bool      // on the terminal
	written  time.Time // of the last line, or of the start
}

// NewStatusLine writes nothing yet.
func NewStatusLine(to io.Writer) *StatusLine {
	return &StatusLine{to: to, terminal: IsTerminal(to), written: time.Now()}
}

// Show reports progress. The text must fit on one line.
func (s *StatusLine) Show(text string) {
	if s.terminal {
		fmt.Fprintf(s.to, "\r%s\x1b[K", text)
		s.visible = true
	} else if time.Since(s.written) >= statusEvery {
		fmt.Fprintln(s.to, text)
		s.written = time.Now()
	}
}

// Clear removes the text from the terminal. Call it before any other output.
func (s *StatusLine) Clear() {
	if s.visible {
		fmt.Fprint(s.to, "\r\x1b[K")
		s.visible = false
	}
}
