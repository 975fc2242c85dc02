package clitest

import (
	"context"
	"fmt"
	"io"
	"testing"
	"testing/synctest"
)

func TestInterruptNeedsItsText(t *testing.T) {
	for name, c := range map[string]struct {
		first, last        string
		waits, interrupted bool
	}{
		"the text appears":                   {first: "it is ready", waits: true, interrupted: true},
		"the text never appears":             {first: "it is busy", waits: true},
		"the text appears after the timeout": {last: "it is ready", waits: true},
		"the program exits by itself":        {first: "it is busy"},
	} {
		synctest.Test(t, func(t *testing.T) {
			program := func(ctx context.Context, _ []string, _ io.Reader, _, stderr io.Writer) int {
				fmt.Fprint(stderr, c.first)
				if c.waits {
					<-ctx.Done()
				}
				fmt.Fprint(stderr, c.last)
				return 1
			}

			if _, err := runUntil(t.Context(), "ready", program, nil); (err == nil) != c.interrupted {
				t.Errorf("%s: got the error %v, want success = %t", name, err, c.interrupted)
			}
		})
	}
}
